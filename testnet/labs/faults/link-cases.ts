/**
 * Cuts or stalls the link between two daemons for a while, in every phase of a migration. The migration must continue
 * by itself without starting over, and the guest may only see a pause. Some phases are too short to break the link in
 * them. They are held at a fault point, which is a place in the code where a test can stop the daemon.
 */

import type { HopReport } from "../../../node/contract/api.ts";
import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import { blocksWritten, type GuestFigures, guestFigures } from "../../harness/guest.ts";
import { pause, until } from "../../harness/waiting.ts";
import { bytesMax } from "../tour/checks.ts";
import { disturbed, withForeignReplica } from "./disturbed.ts";
import { type FaultCase, workloadFor } from "./fault-case.ts";
import {
  type Actor,
  type Asked,
  FaultLog,
  IN_FLIGHT_BLOCKS,
  MEMORY_BYTES,
  type Stage,
  type Workload,
} from "./stage.ts";

type Break = "cut" | "stall";

/**
 * A phase of a migration in which the link can break. `arrange` is called before the migration is requested; the
 * function that it returns is called afterwards, and resolves when the phase is reached.
 */
type Phase = {
  name: string;
  workload?: Workload;
  arrange(stage: Stage, actor: Actor): Promise<() => Promise<void>>;
};

const OUTAGES_MS = [1000, 5000, 30_000];
/** Slows the link, so that phases which send data last long enough. */
const SLOW_BYTES_PER_SECOND = 12 << 20;
const CRAWL_BYTES_PER_SECOND = 2 << 20;
/** How long the daemon is held in a short phase, so that there is time to break the link. */
const HOLD_MS = 1000;
/**
 * The default of `migration.stallTimeoutMs`: how long a source tries to reach a host that never answered, and how long
 * `migrate` waits for a silent destination after the handover.
 */
const PATIENCE_MS = 15_000;
/**
 * Exit codes that mean that the migration is not finished or its outcome is unknown. It then continues, and the
 * caller was told so.
 */
const OPEN_EXIT_CODES: readonly unknown[] = [3, 4];
const PAGE_BYTES = 4096;
/**
 * How many bytes more than expected a migration may send. The expected number lacks two things: the data in the
 * sockets' buffers, and the memory in which the guest prepares its requests, because the guest does not count these
 * changes.
 */
const MEMORY_SLACK_BYTES = 6 << 20;

const PHASES: readonly Phase[] = [
  {
    name: "negotiating",
    async arrange(stage, actor) {
      return () => stage.inPhase(actor, ({ phase }) => phase === "negotiating");
    },
  },
  {
    name: "reconciling",
    async arrange(stage, actor) {
      await withForeignReplica(stage, actor);
      return hold(stage, "source", "source-reconciling");
    },
  },
  {
    name: "pre-copy",
    async arrange(stage, actor) {
      limit(stage, SLOW_BYTES_PER_SECOND);
      return () =>
        stage.inPhase(actor, ({ phase, sentBytes }) => phase === "pre-copy" && sentBytes > 8 << 20);
    },
  },
  {
    name: "memory-copy",
    async arrange(stage, actor) {
      limit(stage, SLOW_BYTES_PER_SECOND);
      return async () => {
        await stage.inPhase(actor, ({ phase }) => phase === "memory-copy");
        limit(stage, CRAWL_BYTES_PER_SECOND);
        await stage.inPhase(actor, ({ memoryBytes }) => memoryBytes > 1 << 20);
      };
    },
  },
  heldAt("freezing", "source", "source-freezing"),
  heldAt("preparing", "source", "source-frozen"),
  heldAt("loading", "destination", "destination-before-prepared-persist"),
  heldAt("handing-over", "source", "source-after-handover-persist"),
  heldAt("resuming", "destination", "destination-owner-persisted"),
  heldAt("post-copy", "source", "source-postcopy"),
  heldAt("post-copy-storing", "destination", "destination-postcopy"),
];

export function linkCases(): FaultCase[] {
  return OUTAGES_MS.flatMap((outageMs) =>
    (["cut", "stall"] as const).flatMap((how) => PHASES.map((phase) => linkCase(phase, how, outageMs))),
  );
}

function heldAt(name: string, side: "source" | "destination", point: FaultPoint): Phase {
  return { name, workload: workloadFor(point), arrange: (stage) => hold(stage, side, point) };
}

async function hold(
  stage: Stage,
  side: "source" | "destination",
  point: FaultPoint,
): Promise<() => Promise<void>> {
  const log = new FaultLog(stage[side]);
  await stage[side].call("arm-fault", { point, action: `stall:${HOLD_MS}` });
  return async () => {
    await log.fired(point);
  };
}

function limit(stage: Stage, bytesPerSecondMax: number | undefined): void {
  for (const { data } of stage.cluster.linksBetween("alpha", "beta")) data.limit(bytesPerSecondMax);
}

function linkCase(phase: Phase, how: Break, outageMs: number): FaultCase {
  const seconds = outageMs / 1000;
  return {
    name: `link-${how}-${seconds}s-${phase.name}`,
    side: "link",
    fault: `data link ${how === "cut" ? "cut" : "stalled"} for ${seconds} s, ${phase.name}`,
    isFast: outageMs === OUTAGES_MS[0] && (how === "cut" || phase.name === "post-copy"),
    workload: phase.workload ?? "web",
    async run(stage, options) {
      const actor = await stage.perform(options.name, options);
      return breakLink(stage, actor, { phase, how, outageMs });
    },
  };
}

async function breakLink(
  stage: Stage,
  actor: Actor,
  { phase, how, outageMs }: { phase: Phase; how: Break; outageMs: number },
) {
  const links = stage.cluster.linksBetween("alpha", "beta").map(({ data }) => data);
  const all = (what: Break | "heal"): Promise<unknown> => Promise.all(links.map((link) => link[what]()));
  const before = await guestFigures(stage.source, actor.name);
  const reach = await phase.arrange(stage, actor);
  // In this phase no data has been sent yet. If the outage is long, the migration gives up, and its caller learns
  // that the host cannot be reached. But a stalled handshake outlasts it: with `wan` timings, that may take 45 s.
  const givesUp = phase.name === "negotiating" && how === "cut" && outageMs > PATIENCE_MS;
  // For this phase, break the link before the migration connects. Otherwise the phase may be over too soon.
  if (phase.name === "negotiating") await all(how);
  try {
    return await disturbed(stage, actor, {
      expected: givesUp ? "rolled back" : "completed",
      async disturb(asked) {
        await Promise.race([reach(), failed(asked)]);
        await all(how);
        await pause(outageMs);
        limit(stage, undefined);
        await all("heal");
      },
      async check(ended) {
        if ("error" in ended && givesUp && ended.error.message.includes("cannot be reached")) return;
        const { exitCode } = ("error" in ended ? ended.error : {}) as { exitCode?: number };
        if (outageMs > PATIENCE_MS && OPEN_EXIT_CODES.includes(exitCode)) return;
        if ("error" in ended) throw ended.error;
        checkBytes(ended.report, before, await guestFigures(stage.destination, actor.name));
      },
    });
  } finally {
    limit(stage, undefined);
    await all("heal");
  }
}

/** Rejects if the migration fails, and never resolves. Use it in a race with the event that a test waits for. */
async function failed(asked: Promise<Asked>): Promise<void> {
  const ended = await asked;
  if ("error" in ended) throw ended.error;
  return new Promise(() => {});
}

/** Checks that nothing started over: only blocks in flight at the break, or written since, may be sent twice. */
function checkBytes(report: HopReport, before: GuestFigures, after: GuestFigures): void {
  const { blocksChanged, blocksResent, diskBytesSent, memoryBytesSent } = report;
  const resentMax = IN_FLIGHT_BLOCKS + blocksWritten(before, after);
  if (blocksResent > resentMax) {
    throw new Error(`${blocksResent} blocks were sent again, at most ${resentMax} had reason to`);
  }
  const diskMax = bytesMax(blocksChanged, resentMax);
  if (diskBytesSent > diskMax) throw new Error(`${diskBytesSent} disk bytes were sent, ${diskMax} at most`);
  const touched = Number(after.memoryPagesTouched) - Number(before.memoryPagesTouched);
  const memoryMax = MEMORY_BYTES + touched * PAGE_BYTES + MEMORY_SLACK_BYTES;
  if (memoryBytesSent > memoryMax) {
    throw new Error(`${memoryBytesSent} memory bytes were sent, ${memoryMax} at most`);
  }
}

/** Cases in which the control connection between the daemons breaks. A running migration does not need it. */
export function controlLinkCases(): FaultCase[] {
  return (["cut", "stall"] as const).map((how) => ({
    name: `control-link-${how}-5s`,
    side: "control link" as const,
    fault: `control link ${how === "cut" ? "cut" : "stalled"} for 5 s during a migration`,
    isFast: how === "cut",
    workload: "web" as const,
    async run(stage, options) {
      const actor = await stage.perform(options.name, options);
      const links = stage.cluster.linksBetween("alpha", "beta").map(({ control }) => control!);
      limit(stage, SLOW_BYTES_PER_SECOND);
      try {
        return await disturbed(stage, actor, {
          expected: "completed",
          async disturb(asked) {
            await stage.inPhase(actor, ({ phase }) => phase === "pre-copy");
            await Promise.all(links.map((link) => link[how]()));
            limit(stage, undefined);
            await pause(5000);
            const ended = await Promise.race([asked, pause(30_000)]);
            if (ended === undefined || "error" in ended) {
              throw new Error("a migration needs the control link", { cause: ended?.error });
            }
            await Promise.all(links.map((link) => link.heal()));
            await until("the hosts see each other again", async () => {
              const hosts = await stage.source.call("hosts", {});
              return hosts.every(({ state }) => state === "alive") ? true : undefined;
            });
          },
        });
      } finally {
        limit(stage, undefined);
        await Promise.all(links.map((link) => link.heal()));
      }
    },
  }));
}
