/** Each mutant is the source of `protocol/failover/` with one rule taken out. The model has to find a violation for each. */

import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";
import type { Machine } from "./hosts.ts";
import { SCENARIOS } from "./scenarios.ts";
import type { Scenario } from "./world.ts";

export type Mutant = { rule: string; file: string; find: string; replace: string; scenario: Scenario };

const SOURCES = fileURLToPath(new URL("../../../protocol/failover", import.meta.url));
const { election, restart, delay, copies, loss, end, change, five, pause } = SCENARIOS;

function mutant(rule: string, scenario: Scenario, [file, find, replace]: [string, string, string]): Mutant {
  return { rule, scenario, file, find, replace };
}

export const MUTANTS: readonly Mutant[] = [
  mutant("a pause begins only when a majority has granted it", pause, [
    "owner.ts",
    "facts.wantsPause && state.isDisarmed",
    "facts.wantsPause",
  ]),
  mutant("a pause ends only with a lease from the voters", pause, [
    "owner.ts",
    "leaseFromMs !== undefined && leaseFromMs >= pausedAtMs",
    "true",
  ]),
  mutant("a voter waits longer than the owner may run", election, [
    "voter.ts",
    "timesIn(state).promiseMs",
    "timesIn(state).endMs",
  ]),
  mutant("a voter votes for no other host while it is bound", election, [
    "voter.ts",
    "if (!goesOn && !isFree) return undefined;",
    "",
  ]),
  mutant("a voter refuses asks of a term before the one that it has promised", election, [
    "voter.ts",
    "if (claim.term < record.promised) return undefined;",
    "",
  ]),
  mutant("a voter votes once in a term", copies, [
    "voter.ts",
    "request.term <= record.promised",
    "request.term < record.promised",
  ]),
  mutant("a voter refuses an outdated claim", { ...copies, termMax: 3 }, [
    "voter.ts",
    "compareClaims(asked.request.claim, claim) < 0",
    "false",
  ]),
  mutant("a restarted voter is bound", restart, ["guard.ts", "boundUntilMs: nowMs + ", "boundUntilMs: 0 * "]),
  mutant("a lease counts from the sending of its ask", delay, [
    "owner.ts",
    "request.sentAtMs, request.sentAtMs)",
    "request.sentAtMs, moment.nowMs)",
  ]),
  mutant("a lease takes a majority", election, [
    "owner.ts",
    "newestFirst[majorityOf(claim.guard) - 1]",
    "newestFirst[0]",
  ]),
  mutant("a lease takes three of five voters", five, [
    "owner.ts",
    "newestFirst[majorityOf(claim.guard) - 1]",
    "newestFirst[1]",
  ]),
  mutant("an election takes a majority", election, [
    "election.ts",
    "if (!isMajority(guard, agreeing)) return",
    "if (agreeing.length === 0) return",
  ]),
  mutant("only a copy of what ran last takes over", { ...copies, termMax: 3 }, [
    "election.ts",
    "copy >= claim.since",
    "copy >= 0",
  ]),
  mutant("a voter without its invitation is blank", loss, ["state.ts", " && !isInvited", " && false"]),
  mutant("a repaired voter is blank", loss, [
    "guard.ts",
    "isBlank: claim.guard.voters.includes(self)",
    "isBlank: false",
  ]),
  mutant("a blank voter grants nothing", loss, ["voter.ts", "isOutdated || isBlank ?", "isOutdated ?"]),
  mutant("a blank voter hears both others", loss, [
    "election.ts",
    "heard.length <= guard",
    "heard.length < guard",
  ]),
  mutant("a guard ends only with a majority", end, [
    "owner.ts",
    "{ ...record, claim, ...(next && { next }) }",
    "{ ...record, claim, isReleased: true }",
  ]),
  mutant("new voters count only after the old ones have agreed", change, [
    "guard.ts",
    "!isGuarded(state) || isOver(state, moment.facts)",
    "true",
  ]),
  mutant("a host that hears of a new guard is bound", { ...change, nextVoters: [1, 2, 3] }, [
    "state.ts",
    "boundUntilMs: nowMs + ",
    "boundUntilMs: 0 * ",
  ]),
];

/** Throws if the line that the mutant changes is not there exactly once. */
export async function load({ rule, file, find, replace }: Mutant): Promise<Machine> {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-mutant-"));
  try {
    cpSync(SOURCES, folder, { recursive: true });
    writeFileSync(join(folder, "package.json"), '{ "type": "module" }');
    const parts = readFileSync(join(folder, file), "utf8").split(find);
    if (parts.length !== 2) throw new Error(`${file} has ${parts.length - 1} places for "${rule}"`);
    writeFileSync(join(folder, file), parts.join(replace));
    return (await import(pathToFileURL(join(folder, "guard.ts")).href)) as Machine;
  } finally {
    rmSync(folder, { recursive: true });
  }
}
