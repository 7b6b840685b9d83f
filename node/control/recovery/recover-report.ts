/** Describes for the user what `recover` found and did. */

import { toType } from "../../../protocol/command-text.ts";
import type { Adoption, Decision, Testimony } from "../../../protocol/recovery.ts";
import type { RecoverReport } from "../../contract/api.ts";
import { type Copy, describeCopy } from "./copies.ts";

type Names = { self: string; hostName: string; nameOf(host: string): string };

/** Returns a line of text for each asked host, which tells the user what that host said about the VM. */
export function told(
  {
    peer,
    mine,
    theirs,
  }: { peer: string | undefined; mine: Testimony; theirs: { testimony: Testimony } | undefined },
  { hostName, nameOf }: Names,
): string[] {
  const own = `${hostName}: ${describe(mine, nameOf)}`;
  if (peer === undefined) return [own];
  const answer = theirs === undefined ? "does not answer" : describe(theirs.testimony, nameOf);
  return [own, `${nameOf(peer)}: ${answer}`];
}

/**
 * Returns a text for the user: where the VM is now, and what remains to do. `newer` is another host's copy, if that is
 * newer than this host's.
 */
export function outcomeOf(
  {
    decision,
    claim,
    name,
    newer,
  }: { decision: Decision; claim: Testimony["claim"]; name: string; newer: Copy | undefined },
  { nameOf, hostName, self }: Names,
): Pick<RecoverReport, "where" | "advice" | "adoption"> {
  const owner = claim?.owner;
  const where = owner === undefined ? "unknown" : owner === self ? hostName : nameOf(owner);
  switch (decision.do) {
    case "nothing":
      return { where, advice: decision.because };
    case "conflict":
      return {
        where: "conflict",
        advice: `generation ${decision.generation} is claimed by ${decision.hosts.map((host) => (host === self ? hostName : nameOf(host))).join(" and ")}, and neither was changed; compare both by hand, then run \`recover --adopt --reason TEXT\` on the host with the right one: the other host stops its VM and keeps the files aside`,
      };
    case "wait": {
      const { because, adoption } = decision;
      if (decision.isOlder) {
        const choice = choiceOf(adoption, { name, hostName, newer: newer && nameOf(newer.host) });
        const taken = "refused" in adoption ? {} : { adoption: adoptionOf(adoption) };
        return { where, advice: `${because}. ${choice}`, ...taken };
      }
      if (newer !== undefined) {
        const host = nameOf(newer.host);
        const advice = `${because}; it stays as it is here. ${host} has a newer replica, ${describeCopy(newer)}: if the host that does not answer is certainly off, \`recover --adopt --reason TEXT\` on ${host} runs it there, and loses the fewest writes`;
        return { where, advice };
      }
      if ("refused" in adoption) {
        const advice = `${because}; it stays as it is here: ${adoption.refused}. If that host is lost for good, ${restoreAdvice(name)}`;
        return { where, advice };
      }
      const loses =
        adoption.from === "replica" ? `, without the writes since generation ${adoption.replica}` : "";
      const advice = `${because}; it stays as it is here. If that host is certainly off, \`--adopt --reason TEXT\` runs it here from its ${adoption.from} as generation ${adoption.generation}${loses}`;
      return { where, advice, adoption: adoptionOf(adoption) };
    }
    case "finish-handover":
      return { where, advice: "the handover continues by itself as soon as both hosts reach each other" };
    default:
      return {
        where,
        advice: `not finished: the step "${decision.do}" still has to run on ${nameOf(decision.at)}`,
      };
  }
}

/** Advises a restore from a backup, for when no host can run the VM. */
export function restoreAdvice(name: string): string {
  return `${toType`sojourn restore ${name} --from FOLDER`} brings it back from a backup`;
}

/** Lists the commands to choose from if the VM's host has an outdated state: one for each copy that can run. */
function choiceOf(
  adoption: Adoption,
  { name, hostName, newer }: { name: string; hostName: string; newer: string | undefined },
): string {
  const adopt = toType`sojourn recover ${name} --adopt --reason TEXT`;
  const here =
    newer === undefined ? adopt : toType`sojourn recover ${name} --adopt --reason TEXT --although-older`;
  const ways = [
    ...(newer === undefined ? [] : [`${adopt} on ${newer} runs the newer replica that is there`]),
    "refused" in adoption
      ? `it cannot run on ${hostName}: ${adoption.refused}`
      : `${here} on ${hostName} runs it from the ${adoption.from} that is here`,
    ...(newer === undefined && "refused" in adoption ? [restoreAdvice(name)] : []),
  ];
  return `An operator has to choose: ${ways.join("; ")}`;
}

function adoptionOf({
  from,
  generation,
}: Exclude<Adoption, { refused: string }>): NonNullable<RecoverReport["adoption"]> {
  return { from, generation };
}

/** Describes for the user what one host said about the VM. */
function describe(
  { claim, guest, outgoing, incoming, replica }: Testimony,
  nameOf: (host: string) => string,
): string {
  const owner =
    claim === undefined ? "no record" : `generation ${claim.generation} is ${nameOf(claim.owner)}'s`;
  return [
    owner,
    guest === "none" ? "no guest" : `guest ${guest}`,
    ...(outgoing === undefined ? [] : [`${outgoing.phase} to ${nameOf(outgoing.peer)}`]),
    ...(incoming === undefined ? [] : [`${incoming.phase} from ${nameOf(incoming.peer)}`]),
    ...(replica === undefined ? [] : [`replica of generation ${replica}`]),
  ].join(", ");
}
