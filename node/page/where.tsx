/**
 * A table that shows where every VM is: its rows are VMs, its columns hosts. If there are too many hosts for columns,
 * their names are shown as text.
 */

import type { DomainRow, MemberRow, Migration, ReplicaSummary } from "../contract/api.ts";
import { isFormer, unusableNames } from "../contract/former-hosts.ts";
import type { List } from "./client.ts";
import { found, NothingFound } from "./find.tsx";
import { LastBackupCell, useLastBackups } from "./last-backup.tsx";
import { Bar, Mark } from "./marks.tsx";
import { leftOf, shareOf } from "./migrations.ts";
import type { Moves } from "./moving.tsx";
import { type Known, now } from "./resources.ts";
import { linkTo } from "./router.ts";
import { ago, shortSize, size, span } from "./words.ts";

const COLUMNS_MAX = 12;
export const ROWS_MAX = 60;
const BLOCK_BYTES = 4096;

type WhereProps = { domains: readonly DomainRow[]; hosts: readonly MemberRow[]; moves: Moves };

export function Where({ domains, hosts, moves }: WhereProps) {
  const shown = domains.filter(({ name, hostName }) => found(name) || found(hostName));
  const isUsed = ({ host, hostName, self }: MemberRow): boolean =>
    self ||
    domains.some((row) => row.host === host || row.replicas.some((copy) => copy.hostName === hostName)) ||
    hosts.length <= COLUMNS_MAX;
  const columns = hosts.filter((host) => !isFormer(host) && isUsed(host));
  const unusable = unusableNames(hosts);
  const rows = shown.slice(0, ROWS_MAX);
  if (rows.length === 0) return <NothingFound what="VM" />;
  const more = shown.length - rows.length;
  return (
    <>
      {columns.length > COLUMNS_MAX ? (
        <AsText rows={rows} moves={moves} />
      ) : (
        <AsTable rows={rows} {...{ columns, domains, unusable, moves }} />
      )}
      {more > 0 && <p class="quiet after">{more} more. Find names them.</p>}
      <p class="quiet short">
        <Mark name="runs" />
        runs there. <Mark name="off" />
        is off. <Mark name="copy" />
        has a copy. A figure: a copy that is so far behind.
      </p>
    </>
  );
}

type TableProps = {
  rows: readonly DomainRow[];
  columns: readonly MemberRow[];
  domains: readonly DomainRow[];
  /** The names of the hosts whose copies would save no VM now. */
  unusable: ReadonlySet<string>;
  moves: Moves;
};

function AsTable({ rows, columns, domains, unusable, moves }: TableProps) {
  const backups = useLastBackups();
  return (
    <table class="where">
      <thead>
        <tr>
          <th scope="col">VM</th>
          {columns.map((host) => (
            <th scope="col" key={host.host}>
              <a href={linkTo("hosts", host.hostName)}>{host.hostName}</a>
              <small class={isSilent(host) ? "warn" : ""}>{wordOf(host)}</small>
            </th>
          ))}
          {backups && <th scope="col">Last backup</th>}
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <tr key={row.id}>
            <th scope="row">
              <a href={linkTo("domains", row.name)}>{row.name}</a>
            </th>
            {columns.map((host) => (
              <td key={host.host} class={isSilent(host) ? "silent" : ""}>
                <Cell row={row} host={host} move={moves.get(row.id)} />
              </td>
            ))}
            {backups && <LastBackupCell backup={backups.get(row.id)} />}
          </tr>
        ))}
      </tbody>
      <tfoot>
        <tr>
          <th scope="row">If it died now</th>
          {columns.map(({ host, hostName }) => (
            <td key={host}>
              <Death
                domains={domains.filter((row) => row.host === host)}
                lostHosts={new Set([hostName, ...unusable])}
              />
            </td>
          ))}
          {backups && <td />}
        </tr>
      </tfoot>
    </table>
  );
}

export function AsText({ rows, moves }: { rows: readonly DomainRow[]; moves: Moves }) {
  const backups = useLastBackups();
  return (
    <table class="stack">
      <thead>
        <tr>
          <th scope="col">VM</th>
          <th scope="col">Is on</th>
          <th scope="col">Replicas</th>
          {backups && <th scope="col">Last backup</th>}
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <tr key={row.id}>
            <td>
              <a href={linkTo("domains", row.name)}>{row.name}</a>
            </td>
            <td>
              <State row={row} isLong /> on <a href={linkTo("hosts", row.hostName)}>{row.hostName}</a>
              <OnItsWay move={moves.get(row.id)} />
            </td>
            <td class="quiet" data-before="replicas: ">
              {row.replicas.map((copy) => `${copy.hostName} (${nounOf(copy)})`).join(", ") || "none"}
            </td>
            {backups && <LastBackupCell backup={backups.get(row.id)} />}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function OnItsWay({ move }: { move: Migration | undefined }) {
  if (move === undefined) return null;
  return (
    <>
      , <a href={linkTo("migrations", move.id)}>on its way to {move.toName}</a>
    </>
  );
}

function Cell({ row, host, move }: { row: DomainRow; host: MemberRow; move: Migration | undefined }) {
  if (row.host === host.host) {
    return (
      <span class="here">
        <State row={row} {...(isSilent(host) && { silentSeconds: silenceOf(host) })} />
      </span>
    );
  }
  if (move?.toName === host.hostName) {
    const { id, progress } = move;
    return (
      <span class="here">
        <Mark name="move" label="on its way here" />
        <a class="long" href={linkTo("migrations", id)}>
          {leftOf(move)}
        </a>
        {progress && <Bar share={shareOf(id, progress)} label={`${row.name} on its way`} />}
      </span>
    );
  }
  const copy = row.replicas.find(({ hostName }) => hostName === host.hostName);
  return copy === undefined ? null : <Copy copy={copy} />;
}

/** Names a copy. A replica is kept up to date, and the old copy that a move leaves is not. */
export function nounOf({ kind }: ReplicaSummary): string {
  if (kind === "replica") return "replica";
  return kind === "left-over" ? "old copy" : "copy";
}

function Copy({ copy }: { copy: ReplicaSummary }) {
  const [{ dirtyBlocks }, noun] = [copy, nounOf(copy)];
  const lacks = dirtyBlocks === undefined ? undefined : dirtyBlocks * BLOCK_BYTES;
  const short = lacks === undefined || lacks === 0 ? <Mark name="copy" label={noun} /> : shortSize(lacks);
  const long =
    lacks === undefined ? noun : lacks === 0 ? `${noun}, complete` : `${noun}, ${size(lacks)} behind`;
  return (
    <>
      <span class="long">
        <Mark name="copy" />
        {long}
      </span>
      <span class="short">{short}</span>
    </>
  );
}

const STATES = {
  running: ["runs", "runs"],
  suspended: ["warn", "frozen"],
  incoming: ["move", "arrives"],
  shutoff: ["off", "off"],
  crashed: ["warn", "crashed"],
  undecided: ["warn", "undecided"],
  gone: ["off", "gone"],
  unknown: ["unknown", "ran"],
} as const;

/** `isLong`: if true, the state is also written as a word on a narrow screen. */
type StateProps = { row: DomainRow; silentSeconds?: number; isLong?: boolean };

/** Shows a VM's state as a symbol and a word. If its host is silent, the word is in the past tense. */
export function State({ row, silentSeconds, isLong }: StateProps) {
  const { state, lastState = "running", conflict } = row;
  const [mark, word] = conflict === undefined ? STATES[state] : (["warn", "two claim it"] as const);
  const isOld = state === "unknown" || (silentSeconds !== undefined && conflict === undefined);
  const last = state === "unknown" ? lastState : state;
  const since =
    silentSeconds === undefined ? "when it was last heard" : `${span(Math.max(1, silentSeconds))} ago`;
  return (
    <>
      <Mark name={isOld ? "unknown" : mark} label={isOld ? "not known now" : word} />
      <span class={isLong ? "" : "long"}>
        {isOld ? `${last === "running" ? "ran" : `was ${STATES[last][1]}`} ${since}` : word}
      </span>
    </>
  );
}

/** The states of VMs that do not run, and so cannot stop. */
const OFF: ReadonlySet<string> = new Set(["shutoff", "crashed", "gone"]);

function failsOver(restart: DomainRow["restart"], lostHosts: ReadonlySet<string>): boolean {
  return restart?.takesOver !== undefined && !lostHosts.has(restart.takesOver);
}

function hasCopyBeside(
  { replicas, protection = [], restart }: DomainRow,
  lostHosts: ReadonlySet<string>,
): boolean {
  const copies = [...replicas, ...protection.filter(({ point }) => point !== undefined)];
  return failsOver(restart, lostHosts) || copies.some(({ hostName }) => !lostHosts.has(hostName));
}

/** `lostHosts`: the names of the hosts whose copies do not count. */
type DeathProps = { domains: readonly DomainRow[]; lostHosts: ReadonlySet<string> };

/** Says how many VMs would stop if the host died, and which of them have no other copy and would be lost. */
function Death({ domains, lostHosts }: DeathProps) {
  const lost = domains.filter((row) => !hasCopyBeside(row, lostHosts));
  const running = domains.filter(({ state, lastState }) => !OFF.has(lastState ?? state));
  const restarted = running.filter(({ restart }) => failsOver(restart, lostHosts)).length;
  const stopped = running.length - restarted;
  const restarts = restarted > 0 ? `${restarted} fail${restarted === 1 ? "s" : ""} over` : undefined;
  if (stopped + lost.length === 0) return <span class="quiet">{restarts ?? "nothing stops"}</span>;
  const names = lost.length > 2 ? `${lost.length} are lost` : lost.map(({ name }) => name).join(" and ");
  const verb = lost.length > 2 ? "" : lost.length === 1 ? " is lost" : " are lost";
  return (
    <>
      <span class="long">
        {stopped === 0 ? "nothing stops" : `${stopped} stop${stopped === 1 ? "s" : ""}`}
        {restarts && `, ${restarts}`}
        {lost.length > 0 && (
          <>
            , <b class="warn">{`${names}${verb}`}</b>
          </>
        )}
      </span>
      <span class="short">{lost.length > 0 ? <b class="warn">{lost.length} lost</b> : stopped}</span>
    </>
  );
}

export function isSilent({ state }: MemberRow): boolean {
  return state === "dead" || state === "unknown" || state === "suspect";
}

/**
 * Returns the hosts with their ages as of now. While a host stays silent, the time of its silence grows, although no
 * new answer has arrived.
 */
export function agedHosts({ value, atMs }: Known<List<MemberRow>>): readonly MemberRow[] {
  const seconds = atMs === undefined ? 0 : Math.max(0, (now.value - atMs) / 1000);
  return (value?.items ?? []).map((host) => {
    if (!isSilent(host)) return host;
    const { stateSeconds, ageSeconds } = host;
    return {
      ...host,
      ageSeconds: ageSeconds + seconds,
      ...(stateSeconds !== undefined && { stateSeconds: stateSeconds + seconds }),
    };
  });
}

function silenceOf({ stateSeconds, ageSeconds }: MemberRow): number {
  return stateSeconds ?? ageSeconds;
}

export function wordOf(host: MemberRow): string {
  if (host.self) return "answers";
  if (host.state === "unknown") return "never heard";
  if (isSilent(host)) return `silent for ${span(Math.max(1, silenceOf(host)))}`;
  const trip = host.roundTripMs === undefined ? "" : `${Math.max(1, Math.round(host.roundTripMs))} ms, `;
  return `${trip}${ago(host.ageSeconds)}`;
}
