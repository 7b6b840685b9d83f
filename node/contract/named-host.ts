/** Finds a host by the name or id that a user typed. The daemon and the command line use the same rule. */

import { NodeError } from "../errors/errors.ts";
import { nearestName } from "../system/nearest-name.ts";

/**
 * Minimum length of a host id prefix. All ids start with the same eight characters, so a shorter prefix could match a
 * host by accident.
 */
const ID_BEGINNING_MIN = 12;

/** Throws HOST_UNKNOWN with the nearest name, and HOST_AMBIGUOUS with the ids of all hosts that the text fits. */
export function namedHost<Host extends { host: string; hostName: string; self?: boolean }>(
  hosts: readonly Host[],
  query: string,
): Host {
  const named = hosts.filter(({ hostName }) => hostName === query);
  const begun = query.length < ID_BEGINNING_MIN ? [] : hosts.filter(({ host }) => host.startsWith(query));
  const exact = hosts.find(({ host }) => host === query);
  const [found, ...others] = exact !== undefined ? [exact] : named.length > 0 ? named : begun;
  if (found === undefined) {
    const nearest = nearestName(
      query,
      hosts.map(({ hostName }) => hostName),
    );
    throw new NodeError("HOST_UNKNOWN", { query, ...(nearest !== undefined && { nearest }) });
  }
  if (others.length > 0) {
    const matches = [found, ...others].map(({ host }) => host);
    const self = hosts.find((host) => host.self === true)?.host;
    throw new NodeError("HOST_AMBIGUOUS", { query, matches, ...(self !== undefined && { self }) });
  }
  return found;
}
