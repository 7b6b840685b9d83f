/** One broken line for each rule of leases and elections: `npm run mutate -- --only failover/`. */

type Mutant = { name: string; file: string; find: string; replace: string; survives?: string };

const inFile =
  (file: string) =>
  (name: string, find: string, replace: string, survives?: string): Mutant => ({
    name,
    file,
    find,
    replace,
    ...(survives && { survives }),
  });

const [claim, election, guard, owner, state, voter] = [
  "claim",
  "election",
  "guard",
  "owner",
  "state",
  "voter",
].map((name) => inFile(`protocol/failover/${name}.ts`)) as [Make, Make, Make, Make, Make, Make];
type Make = ReturnType<typeof inFile>;
/** The simulated host stands for the driver, the data process and the fuse. Their own tests are in `test/node`. */
const host = inFile("test/simulation/failover/host.ts");

const IN_MODEL = "it needs a rare order of messages; `npm run model:failover` finds it";
const IN_UNIT_TEST = "test/protocol/failover/guard.test.ts finds it";

export const GUARD_MUTANTS: readonly Mutant[] = [
  host("there is no fuse", "untilMs(endAtMs) + this.fuseLateMs", "Infinity"),
  host("a guest boots without a lease", "!isGuarded(state!) || !this.mayRun() ||", "!isGuarded(state!) ||"),
  host("a held guest goes on without a lease", "this.isOwner && this.mayRun())", "this.isOwner)"),
  host(
    "a vote is not on disk",
    "this.record = state.record;",
    "this.record = event.type === 'asked' && event.request.type === 'stand' ? this.record : state.record;",
  ),
  claim("the margin leaves out the clocks' rates", "promiseMs: 25_000", "promiseMs: 23_000"),
  claim(
    "less than a majority is enough",
    "Math.floor(voters.length / 2) + 1",
    "Math.floor(voters.length / 2)",
  ),
  owner(
    "a lease counts from the answer",
    "Math.max(state.grants[from] ?? request.sentAtMs, request.sentAtMs)",
    "moment.nowMs",
  ),
  owner("one grant is a lease", "newestFirst[majorityOf(claim.guard) - 1]", "newestFirst[0]"),
  owner(
    "a guard ends without its voters",
    "{ ...record, claim, ...(next && { next }) }",
    "{ ...record, claim, ...(next ? { next } : { isReleased: true }) }",
  ),
  voter(
    "a voter votes before its promise is over",
    "const isFree = nowMs >= boundUntilMs;",
    "const isFree = true;",
  ),
  voter("only the poll waits for the promise", "if (!goesOn && !isFree) return undefined;", "", IN_MODEL),
  voter(
    "a voter grants an earlier term than it has voted in",
    "if (claim.term < record.promised) return undefined;",
    "",
  ),
  voter(
    "a voter votes twice in a term",
    "request.term <= record.promised",
    "request.term < record.promised",
    IN_MODEL,
  ),
  voter("a voter agrees to an old claim", "isOutdated || isBlank ?", "isBlank ?", IN_MODEL),
  voter("a voter that has lost its journal grants leases", "isOutdated || isBlank ?", "isOutdated ?"),
  guard(
    "a restarted voter forgets its promise",
    "boundUntilMs: nowMs + timesOf(record?.claim.guard ?? { patience: 1 }, times).promiseMs",
    "boundUntilMs: 0",
  ),
  guard(
    "a grant of another claim counts",
    "if (!isPresent(state, request)) return idle(state);",
    "",
    IN_UNIT_TEST,
  ),
  guard(
    "a refused owner asks for no later term",
    "if (state.refusedFor > 0) return goOn(state, moment);",
    "",
  ),
  state(
    "a voter that has lost its journal takes itself for a new one",
    "claim.guard.voters.includes(self) && !isInvited",
    "false",
  ),
  state(
    "a new voter does not wait for the first lease",
    "boundUntilMs: nowMs + timesOf(claim.guard, times).promiseMs",
    "boundUntilMs: 0",
    IN_MODEL,
  ),
  election("a copy that was left behind takes over", " && copy >= claim.since", ""),
  election("a takeover leaves the other copies valid", "since: generation,", "since: record.claim.since,"),
  election("a host takes over after the guard has ended", 'claim.wish === "on" && ', "", IN_UNIT_TEST),
];
