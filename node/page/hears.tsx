/**
 * A table that shows which hosts receive each other's messages. Each row is what one host reports, and each column is
 * the host that it reports about. If A hears B but B does not hear A, the network is broken in one direction.
 */

import type { HostHears } from "../contract/api.ts";
import { found } from "./find.tsx";
import { Mark } from "./marks.tsx";
import { linkTo } from "./router.ts";
import { ago, count } from "./words.ts";

/** In a large cluster, all hosts report the same dead one. A few rows and columns show that. */
const TROUBLED_MAX = 6;

type Heard = HostHears["hears"][number];

/**
 * `isWhole`: true if the rows contain all hosts; false if they contain only those that a host hears badly, or not at
 * all.
 */
type HearsProps = { rows: readonly HostHears[]; isWhole: boolean };

export function Hears({ rows, isWhole }: HearsProps) {
  const columns = isWhole ? rows : heardBadly(rows).slice(0, TROUBLED_MAX);
  const troubled = isWhole ? rows : rows.filter((row) => row.silence || row.hears.some(isWrong));
  const shown = isWhole ? rows : troubled.filter(({ hostName }) => found(hostName)).slice(0, TROUBLED_MAX);
  if (troubled.length === 0) return <p>The {rows.length} hosts that were asked hear all others.</p>;
  return (
    <>
      <table class="where">
        <thead>
          <tr>
            <th scope="col">Host</th>
            {columns.map(({ host, hostName }) => (
              <th scope="col" key={host}>
                <a href={linkTo("hosts", hostName)}>{hostName}</a>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {shown.map((row) => (
            <tr key={row.host}>
              <th scope="row">
                <a href={linkTo("hosts", row.hostName)}>{row.hostName}</a>
              </th>
              {row.silence ? (
                <td class="silent" colSpan={Math.max(1, columns.length)}>
                  <Mark name="unknown" />
                  {row.silence}
                </td>
              ) : (
                columns.map(({ host }) => (
                  <td key={host}>
                    {host !== row.host && (
                      <Cell heard={row.hears.find((each) => each.host === host)} isWhole={isWhole} />
                    )}
                  </td>
                ))
              )}
            </tr>
          ))}
        </tbody>
      </table>
      {shown.length < troubled.length && (
        <p class="quiet after">
          {troubled.length - shown.length} more miss a host, or do not answer. Find names them.
        </p>
      )}
      {troubled.length < rows.length && (
        <p class="quiet after">{count(rows.length - troubled.length, "host")} more hear all others.</p>
      )}
    </>
  );
}

/** Returns the hosts that others hear badly or not at all. Those with which most others have trouble come first. */
function heardBadly(rows: readonly HostHears[]): Pick<Heard, "host" | "hostName">[] {
  const complaints = new Map<string, { host: string; hostName: string; count: number }>();
  for (const heard of rows.flatMap((row) => row.hears.filter(isWrong))) {
    const { host, hostName } = heard;
    complaints.set(host, { host, hostName, count: (complaints.get(host)?.count ?? 0) + 1 });
  }
  return [...complaints.values()].sort((a, b) => b.count - a.count);
}

function Cell({ heard, isWhole }: { heard: Heard | undefined; isWhole: boolean }) {
  if (heard === undefined) return isWhole ? <span class="warn">never</span> : <span>hears it</span>;
  const { status, roundTripMs, heardSecondsAgo } = heard;
  if (status !== "alive")
    return <span class="warn">{heardSecondsAgo === undefined ? "silent" : ago(heardSecondsAgo)}</span>;
  // The two hosts know of each other only through other hosts, so a VM cannot move directly between them.
  if (heardSecondsAgo === undefined) return <span class="warn">by others</span>;
  return (
    <span class="here">
      {roundTripMs === undefined ? "hears it" : `${Math.max(1, Math.round(roundTripMs))} ms`}
    </span>
  );
}

function isWrong({ status, heardSecondsAgo }: Heard): boolean {
  return status === "suspect" || status === "dead" || (status === "alive" && heardSecondsAgo === undefined);
}

/**
 * Finds two hosts of which one hears the other but is not heard by it. Returns a sentence about them; undefined if
 * there are none.
 */
export function oneWay(rows: readonly HostHears[], { isWhole }: { isWhole: boolean }): string | undefined {
  const hears = (from: HostHears, to: string): boolean | undefined => {
    if (from.silence) return undefined;
    const heard = from.hears.find(({ host }) => host === to);
    return heard === undefined ? !isWhole : heard.status === "alive";
  };
  for (const from of rows) {
    const deaf = rows.find(
      (to) => to !== from && hears(from, to.host) === true && hears(to, from.host) === false,
    );
    if (deaf !== undefined)
      return `${from.hostName} hears ${deaf.hostName}, and ${deaf.hostName} does not hear ${from.hostName}.`;
  }
  return undefined;
}
