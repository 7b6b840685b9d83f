/**
 * The view of one VM: where it is, what a migration to each host would take, its replication, on which hosts it has
 * been, and its details.
 */

import { useState } from "preact/hooks";
import type { DomainDetail, HistoryRow, Status } from "../contract/api.ts";
import { Checks } from "./checks.tsx";
import { type List, part } from "./client.ts";
import { CopyHintButton, PowerButton } from "./commands.tsx";
import { Disk } from "./disk.tsx";
import { FarMoves, FarPower } from "./far.tsx";
import { BackupFacts } from "./last-backup.tsx";
import { FailoverFacts, Replication } from "./replication.tsx";
import { now, useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Remedy, Waiting } from "./states.tsx";
import { nounOf, State } from "./where.tsx";
import { ago, asSentence, size, span, when } from "./words.ts";

export function Domain({ name }: { name: string }) {
  const known = useResource<DomainDetail>(`/domains/${part(name)}`);
  const stays = useResource<List<HistoryRow>>(`/domains/${part(name)}/stays`, 10_000).value?.items ?? [];
  const self = useResource<Status>("/status").value?.hostName;
  const [chosen, choose] = useState<string | undefined>();
  const domain = known.value;
  if (domain === undefined || self === undefined) return <Waiting known={known} />;
  const { id, hostName, seenBy, ageSeconds, state, advice, stateDetail, migration, vbds } = domain;
  const isHere = hostName === self;
  const vbd = vbds.find((each) => each.name === chosen) ?? vbds[0];
  return (
    <>
      <p class="crumb">
        <a href={linkTo("")}>Overview</a>
      </p>
      <div class="head">
        <div>
          <h1>{domain.name}</h1>
          <p class="lede">
            <State row={domain} isLong /> on <a href={linkTo("hosts", hostName)}>{hostName}</a>
            {!isHere && `, as ${seenBy} said ${ago(ageSeconds)}`}. <Remedy text={asSentence(advice)} />{" "}
            {stateDetail}
          </p>
          {migration && (
            <p class="after">
              <a href={linkTo("migrations", migration.migration)}>It is on its way to {migration.toName}</a>
            </p>
          )}
        </div>
        {!migration && (state === "running" || state === "shutoff" || state === "crashed") && (
          <div>
            {isHere ? (
              <PowerButton domain={domain} isOn={state === "running"} />
            ) : (
              <FarPower domain={domain} />
            )}
          </div>
        )}
      </div>
      <h2>Where it could go</h2>
      {vbd ? (
        <>
          {vbds.length > 1 && (
            <p class="tabs">
              {vbds.map(({ name: each }) => (
                <button
                  key={each}
                  type="button"
                  class="link"
                  aria-pressed={each === vbd.name}
                  onClick={() => choose(each)}
                >
                  {each}
                </button>
              ))}
            </p>
          )}
          <Disk {...{ domain, vbd, stays, isHere }} key={`${id} ${vbd.name}`} />
        </>
      ) : (
        <FarMoves domain={domain} />
      )}
      <Replication domain={domain} isHere={isHere} />
      <Checks domain={domain} />
      <div class="columns">
        <Stays rows={stays} />
        <Facts domain={domain} isHere={isHere} />
      </div>
    </>
  );
}

function Stays({ rows }: { rows: readonly HistoryRow[] }) {
  return (
    <div>
      <h2>Where it has been</h2>
      <table>
        <thead>
          <tr>
            <th scope="col">Generation</th>
            <th scope="col">Host</th>
            <th scope="col">Came</th>
            <th scope="col" class="num">
              Took
            </th>
            <th scope="col" class="num">
              Downtime
            </th>
          </tr>
        </thead>
        <tbody>
          {rows.toReversed().map(({ generation, hostName, startedAt, hop, recovered }) => (
            <tr key={generation}>
              <td>{generation}</td>
              <td>{hostName}</td>
              <td>{startedAt === undefined ? "" : when(startedAt, now.value)}</td>
              <td class="num">{hop ? span(hop.totalMs / 1000) : recovered ? "recovered" : ""}</td>
              <td class="num">{hop && span(hop.downtimeMs / 1000)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function Facts({ domain, isHere }: { domain: DomainDetail; isHere: boolean }) {
  const { id, name: domainName, memoryBytes, hypervisor, vbds, replicas, isCopyPutAway } = domain;
  // On another host, these are the files of its own copy.
  const vbdFiles = isHere ? domain.vbdFiles : undefined;
  const copies = replicas.map((copy) => `${nounOf(copy)} on ${copy.hostName}`).join(", ");
  const hasReplica =
    replicas.some(({ kind }) => kind !== "left-over") || (domain.protection?.length ?? 0) > 0;
  return (
    <div>
      <h2>What it is</h2>
      <dl class="facts">
        <dt>Memory</dt>
        <dd>{size(memoryBytes)}</dd>
        {hypervisor !== "unknown" && (
          <>
            <dt>Hypervisor</dt>
            <dd>{hypervisor}</dd>
          </>
        )}
        {vbds.map(({ name, sizeBytes }) => (
          <>
            <dt key={name}>Disk {name}</dt>
            <dd>
              {size(vbdFiles?.find((file) => file.name === name)?.qcow2Bytes ?? sizeBytes)}{" "}
              <span class="mono">{vbdFiles?.find((file) => file.name === name)?.path}</span>
            </dd>
          </>
        ))}
        <dt>Replicas</dt>
        <dd>
          {hasReplica ? (
            copies || "none is complete yet"
          ) : (
            <>
              {isCopyPutAway ? "none, as is meant" : <span class="warn">none on a second host</span>}{" "}
              <CopyHintButton name={domainName} isShown={isCopyPutAway !== true} />{" "}
              <span class="quiet">{copies}</span>
            </>
          )}
        </dd>
        <FailoverFacts domain={domain} />
        <BackupFacts domain={domain} />
        <dt>Id</dt>
        <dd class="mono">{id}</dd>
      </dl>
    </div>
  );
}
