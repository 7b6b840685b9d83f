/** The view of all hosts, and which of them cannot hear each other. */

import type { HostHears, MemberRow, Status } from "../contract/api.ts";
import type { List } from "./client.ts";
import { found, NothingFound } from "./find.tsx";
import { Hears, oneWay } from "./hears.tsx";
import { Mark } from "./marks.tsx";
import { Networks } from "./networks.tsx";
import { useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Waiting } from "./states.tsx";
import { isSilent, wordOf } from "./where.tsx";
import { size } from "./words.ts";

/** How often the map of who hears whom is read again. This is rare, because the daemon asks every member for it. */
const MAP_EVERY_MS = 10_000;
/** If the cluster has more hosts than this, the map shows only those with problems. */
const MAP_WHOLE_MAX = 16;
/** At most this many rows are shown, because more would be slow to draw. */
const ROWS_MAX = 200;

function labelsOf({ labels = {} }: MemberRow): string {
  return Object.entries(labels)
    .map((pair) => pair.join("="))
    .join(" ");
}

export function Hosts() {
  const known = useResource<List<MemberRow>>("/hosts?limit=1000");
  const hosts = useResource<Status>("/status").value?.counts.hosts;
  const isWhole = hosts !== undefined && hosts <= MAP_WHOLE_MAX;
  const path = `/hosts/map${isWhole ? "" : "?wrong=true"}`;
  const map = useResource<List<HostHears>>(hosts === undefined ? undefined : path, MAP_EVERY_MS);
  if (known.value === undefined) return <Waiting known={known} />;
  const { items, answeredBy } = known.value;
  const rows = map.value?.items;
  const members = items.filter(({ state }) => state !== "left" && state !== "revoked");
  const silent = members.filter(isSilent);
  const fitting = items.filter((host) => found(host.hostName) || found(labelsOf(host)));
  // Silent hosts come first, then those in maintenance, so that a long list does not hide them.
  const rankOf = (host: MemberRow): number => (isSilent(host) ? 0 : host.maintenance ? 1 : 2);
  const shown = fitting.sort((a, b) => rankOf(a) - rankOf(b)).slice(0, ROWS_MAX);
  const hasLabels = items.some(({ labels }) => labels !== undefined);
  const hasNat = items.some(({ way }) => way !== undefined && way.kind !== "direct");
  const title =
    silent.length === 0
      ? `All ${members.length} hosts answer.`
      : `${members.length - silent.length} of ${members.length} hosts answer.`;
  return (
    <>
      <h1>
        {members.length === 1 ? "This host is alone." : title} {rows && oneWay(rows, { isWhole })}
      </h1>
      <p class="lede">As {answeredBy} hears them, directly or by way of others.</p>
      {members.length > 1 && (
        <>
          <h2>Who hears whom</h2>
          <p class="quiet">Each line is what that host says itself.</p>
          {rows ? <Hears rows={rows} isWhole={isWhole} /> : <Waiting known={map} />}
        </>
      )}
      <h2>What they have</h2>
      <table class="stack">
        <thead>
          <tr>
            <th scope="col">Host</th>
            <th scope="col">Heard</th>
            {hasNat && <th scope="col">Way</th>}
            {hasLabels && <th scope="col">Labels</th>}
            <th scope="col">Missed by</th>
            <th scope="col" class="num">
              VMs
            </th>
            <th scope="col" class="num">
              Free disk
            </th>
            <th scope="col" class="num">
              Free memory
            </th>
          </tr>
        </thead>
        <tbody>
          {shown.map((host) => (
            <tr key={host.host}>
              <td>
                <a href={linkTo("hosts", host.hostName)}>{host.hostName}</a>
              </td>
              <td class={isSilent(host) ? "warn" : ""}>
                <Mark name={isSilent(host) ? "warn" : host.state === "alive" ? "runs" : "off"} />
                {host.state === "left" || host.state === "revoked" ? host.state : wordOf(host)}
                {host.maintenance && <b>, in maintenance</b>}
              </td>
              {hasNat && (
                <td class={host.way?.kind === "none" ? "warn" : ""} data-before={host.way && "way: "}>
                  {host.way?.says}
                </td>
              )}
              {hasLabels && <td class="quiet">{labelsOf(host)}</td>}
              <td>{host.accusers?.join(", ")}</td>
              <td class="num" data-before="VMs: ">
                {host.domains}
              </td>
              <td class="num" data-before="free disk: ">
                {host.freeBytes === undefined ? "" : size(host.freeBytes)}
              </td>
              <td class="num" data-before="free memory: ">
                {host.freeMemoryBytes === undefined ? "not known" : size(host.freeMemoryBytes)}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {fitting.length === 0 && <NothingFound what="host" />}
      {shown.length < fitting.length && (
        <p class="quiet after">{fitting.length - shown.length} more. Find names them.</p>
      )}
      <Networks />
    </>
  );
}
