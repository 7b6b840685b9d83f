/** The view of one host: which VMs would be lost if it died, which copies it keeps, and its details. */

import { commandLine } from "../../protocol/command-text.ts";
import type { HostDetail, HostHears, MemberRow, Migration } from "../contract/api.ts";
import { type List, part } from "./client.ts";
import { DrainButton, InMaintenance, LastDrain } from "./drain.tsx";
import { Mark } from "./marks.tsx";
import { MIGRATIONS } from "./migrations.ts";
import { now, useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Waiting } from "./states.tsx";
import { isSilent, wordOf } from "./where.tsx";
import { ago, clock, count, rate, size, span, when } from "./words.ts";

type Loss = HostDetail["ifItDied"][number];

/** At most this many rows are shown, because more would be slow to draw. */
const ROWS_MAX = 200;

export function Host({ name }: { name: string }) {
  const known = useResource<HostDetail>(`/hosts/${part(name)}`);
  const host = known.value;
  if (host === undefined) return <Waiting known={known} />;
  const { hostName, ifItDied, copies, ageSeconds } = host;
  const silent = isSilent(host);
  const running = ifItDied.filter(({ state }) => state === "running").length;
  return (
    <>
      <p class="crumb">
        <a href={linkTo("hosts")}>Hosts</a>
      </p>
      <div class="head">
        <div>
          <h1>{hostName}</h1>
          <p class="lede">
            <Mark name={silent ? "warn" : "runs"} />
            {silent
              ? `It is ${wordOf(host)}. What you see is old.`
              : `Has ${count(ifItDied.length, "VM")}, and keeps copies of ${count(copies.length, "other VM")}. ${host.self ? "It answers you." : `Heard ${ago(ageSeconds)}.`}`}
          </p>
        </div>
        {!silent && (running > 0 || host.maintenance === undefined) && (
          <Drain host={host} domains={running} />
        )}
      </div>
      {!silent && <InMaintenance host={host} running={running} />}
      <LastDrain host={host} />
      <h2>{silent ? `If ${hostName} is lost` : `If ${hostName} died now`}</h2>
      {ifItDied.length === 0 ? (
        <p class="quiet">No VM would stop.</p>
      ) : (
        <Losses rows={ifItDied} hostName={hostName} isSilent={silent} />
      )}
      <div class="columns">
        {silent ? <LastHeard host={host} /> : <Copies copies={copies} />}
        <Facts host={host} isSilent={silent} />
      </div>
      {silent && <Copies copies={copies} />}
    </>
  );
}

function Drain({ host: { hostName, self }, domains }: { host: HostDetail; domains: number }) {
  const members = useResource<List<MemberRow>>("/hosts?limit=1000").value?.items;
  if (members === undefined) return null;
  const others = members.filter((each) => each.hostName !== hostName && each.state === "alive");
  return (
    <DrainButton {...{ hostName, domains }} isSelf={self} others={others.map((each) => each.hostName)} />
  );
}

function Copies({ copies }: Pick<HostDetail, "copies">) {
  return (
    <div>
      <h2>Copies that it keeps</h2>
      {copies.length === 0 ? (
        <p class="quiet">None.</p>
      ) : (
        <table class="stack">
          <thead>
            <tr>
              <th scope="col">VM</th>
              <th scope="col">Is on</th>
              <th scope="col" class="num">
                Behind
              </th>
            </tr>
          </thead>
          <tbody>
            {copies.slice(0, ROWS_MAX).map(({ domain, name, hostName, lacksBlocks }) => (
              <tr key={domain}>
                <td>
                  <a href={linkTo("domains", name)}>{name}</a>
                </td>
                <td data-before="is on ">{hostName}</td>
                <td class="num" data-before="behind ">
                  {lacksBlocks === undefined ? "not known" : size(lacksBlocks * 4096)}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      <More shown={ROWS_MAX} of={copies.length} />
    </div>
  );
}

function More({ shown, of }: { shown: number; of: number }) {
  return of <= shown ? null : <p class="quiet after">{of - shown} more. Find names them on the overview.</p>;
}

/**
 * For a silent host: shows when each other host last received a message from it. If some still do, the host is alive
 * and the network is broken.
 */
function LastHeard({ host }: { host: HostDetail }) {
  const map = useResource<List<HostHears>>("/hosts/map", 10_000);
  const heard = (map.value?.items ?? []).flatMap((row) => {
    const seconds = row.hears.find((each) => each.host === host.host)?.heardSecondsAgo;
    return seconds === undefined ? [] : { hostName: row.hostName, atMs: map.atMs! - seconds * 1000 };
  });
  heard.sort((a, b) => b.atMs - a.atMs);
  return (
    <div>
      <h2>Who heard it last</h2>
      {map.value !== undefined && heard.length === 0 && <p class="quiet">Nobody who answers has heard it.</p>}
      <table>
        <tbody>
          {heard.slice(0, 8).map(({ hostName, atMs }) => (
            <tr key={hostName}>
              <td>{hostName}</td>
              <td class="num">
                {clock(atMs, { seconds: true })}
                <span class="quiet">, {ago((now.value - atMs) / 1000)}</span>
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function Facts({ host, isSilent: silent }: { host: HostDetail; isSilent: boolean }) {
  const { seenBy, ageSeconds, accusers = [] } = host;
  const moves = useResource<List<Migration>>(MIGRATIONS).value?.items ?? [];
  const last = moves.find(({ toName, report }) => report !== undefined && toName === host.hostName);
  return (
    <div>
      <h2>What it is</h2>
      <dl class="facts">
        {silent && accusers.length > 0 && (
          <>
            <dt>Missed by</dt>
            <dd>{accusers.join(", ")}</dd>
          </>
        )}
        <dt>{silent ? "Last said by" : "Seen by"}</dt>
        <dd>
          {seenBy}, {ago(ageSeconds)}
        </dd>
        {host.roundTripMs !== undefined && (
          <>
            <dt>Round trip</dt>
            <dd>{span(host.roundTripMs / 1000)}</dd>
          </>
        )}
        {host.way !== undefined && (
          <>
            <dt>Way</dt>
            <dd>{host.way.says}</dd>
          </>
        )}
        {host.freeBytes !== undefined && (
          <>
            <dt>Free disk</dt>
            <dd>{size(host.freeBytes)}</dd>
          </>
        )}
        {host.freeMemoryBytes !== undefined && (
          <>
            <dt>Free memory</dt>
            <dd>{size(host.freeMemoryBytes)}</dd>
          </>
        )}
        {last?.report && (
          <>
            <dt>Last move there</dt>
            <dd>
              {rate((last.report.diskBytesSent + last.report.memoryBytesSent) / (last.report.totalMs / 1000))}
              {last.endedAt && <span class="quiet">, {when(last.endedAt, now.value)}</span>}
            </dd>
          </>
        )}
        <dt>Addresses</dt>
        <dd class="mono">{host.addresses.join(" ")}</dd>
        <dt>Id</dt>
        <dd class="mono">{host.host}</dd>
      </dl>
    </div>
  );
}

type LossesProps = { rows: readonly Loss[]; hostName: string; isSilent: boolean };

function Losses({ rows, hostName, isSilent: silent }: LossesProps) {
  const hasCopies = rows.some(({ copyOn, restartsOn }) => copyOn !== undefined && restartsOn === undefined);
  return (
    <>
      <table class="stack">
        <thead>
          <tr>
            <th scope="col">VM</th>
            <th scope="col">Newest copy on a host that is up</th>
            <th scope="col">Written since, and lost</th>
            <th scope="col">To run it there</th>
          </tr>
        </thead>
        <tbody>
          {rows
            .slice(0, ROWS_MAX)
            .map(({ domain, name, restartsOn, copyOn, copyLacksBlocks, copyCountedSecondsAgo = 0 }) => (
              <tr key={domain}>
                <td>
                  <a href={linkTo("domains", name)}>{name}</a>
                </td>
                {copyOn === undefined ? (
                  <>
                    <td class="warn" data-before="replicas: ">
                      none
                    </td>
                    <td class="warn">all of it</td>
                    <td class="quiet">
                      {silent ? "nothing can be done from here" : "replicate it on its page"}
                    </td>
                  </>
                ) : (
                  <>
                    <td data-before="replica on ">{copyOn}</td>
                    <td data-before="lost: ">
                      {copyLacksBlocks === undefined ? "not known" : size(copyLacksBlocks * 4096)}
                      {copyCountedSecondsAgo > 60 && (
                        <span class="quiet">, counted {ago(copyCountedSecondsAgo)}</span>
                      )}
                    </td>
                    <td>
                      {restartsOn === undefined ? (
                        <code>{commandLine`sojourn recover ${name} --adopt --reason TEXT`}</code>
                      ) : (
                        `nothing to type: it fails over to ${restartsOn}`
                      )}
                    </td>
                  </>
                )}
              </tr>
            ))}
        </tbody>
      </table>
      <More shown={ROWS_MAX} of={rows.length} />
      {hasCopies && (
        <p class="quiet after">
          Only where it is certain that {hostName} is off: else both would run. So that is for the command
          line of the host with the replica, and not for this page.
        </p>
      )}
    </>
  );
}
