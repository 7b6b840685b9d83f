/**
 * Completes the sums of the copy that a migration leaves at its source. The source has none for the blocks that the guest
 * wrote there. The destination has them all, because its sums describe the disks as they arrived. So the source fetches
 * them, and reads nothing of its copy. `protocol/formats/checksum-format.md` has the frames.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { SUMS_PROTOCOL } from "../../../protocol/limits.ts";
import type { BlockRun } from "../../../protocol/units.ts";
import { runsIn } from "../../../storage/blocks/replaced-blocks.ts";
import type { VbdRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { decodeSums, encodeSums } from "../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { closing } from "../../system/closing.ts";
import type { Channel, Network } from "../../transport/network.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { BulkConnection, type BulkDeps } from "../transfer/connection.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";

const RUNS_MAX = 16_384;
/** A frame is sent when it has this many words of 32 bits. */
const FRAME_WORDS = 16_384;
/** The kinds of an answer's parts. Each part begins with its kind, its first block and its number of blocks. */
const [END, ZEROES, SUMS] = [0, 1, 2];

const Request = z.object({
  domain: z.string().max(256),
  /** The generation that has ended. */
  generation: z.int(),
  disk: z.string().max(256),
  /** Each run of blocks is a pair: [gap since the previous run, length]. */
  runs: z.array(z.tuple([z.uint32(), z.uint32()])).max(RUNS_MAX),
});
type Request = z.infer<typeof Request>;

type Host = { domains: Pick<HostDomains, "vbds"> };
type LendingDeps = Host & DataDeps<"self" | "metadata"> & { network: Pick<Network, "handle"> };
type BorrowingDeps = Host & BulkDeps & DataDeps<"log"> & { addressOf(host: string): Promise<string> };
type Departure = Pick<Request, "domain" | "generation"> & {
  destination: string;
  vbds: readonly VbdRecord[];
  limiter: RateLimiter;
};

/** Fetches missing checksums. Never rejects: on failure, a later check computes them. */
export function borrowSums(
  deps: BorrowingDeps,
  { destination, vbds, limiter, ...ended }: Departure,
): Promise<void> {
  const filling = deps.domains.vbds.sums.fillBehind(ended.domain, (all, signal) =>
    closing(async (later) => {
      if (vbds.every((vbd) => all.of(vbd).unknown.population === 0)) return;
      const bulk = later(await BulkConnection.dial(deps, await deps.addressOf(destination), signal));
      const channel = await bulk.open(SUMS_PROTOCOL, signal);
      const frames = channel.frames();
      const over = AbortSignal.any([signal, bulk.signal]);
      for (const vbd of vbds) {
        const sums = all.of(vbd);
        for (const runs of unknownRuns(sums)) {
          await channel.send(Buffer.from(JSON.stringify({ ...ended, disk: vbd.name, runs })), over);
          for (let isAnswered = false; !isAnswered; ) {
            const frame = await untilAborted(frames.next(), over);
            if (frame.done) throw new Error("the destination has closed the connection");
            isAnswered = takeParts(sums, decodeSums(frame.value));
            await untilAborted(Promise.resolve(limiter.take(frame.value.length)), over);
          }
        }
      }
    }),
  );
  return filling.catch((error: unknown) =>
    deps.log.info("a replica lacks checksums until it is checked", {
      domain: ended.domain,
      reason: messageOf(error),
    }),
  );
}

function* unknownRuns({ unknown }: SumFile): Generator<Request["runs"]> {
  let runs: Request["runs"] = [];
  let end = 0;
  for (const { start, count } of unknown.runs()) {
    runs.push([start - end, count]);
    end = start + count;
    if (runs.length < RUNS_MAX) continue;
    yield runs;
    [runs, end] = [[], 0];
  }
  if (runs.length > 0) yield runs;
}

/** Stores the received checksums, never replacing known ones. Returns true at the end of the answer. */
function takeParts(sums: SumFile, words: Uint32Array): boolean {
  for (let at = 0; at < words.length; ) {
    const [kind, start = 0, count = 0] = words.subarray(at, at + 3);
    if (kind === END) return true;
    const end = at + 3 + (kind === SUMS ? count : 0);
    if ((kind !== SUMS && kind !== ZEROES) || end > words.length || start + count > sums.blockCount)
      throw new Error("the destination's checksums do not fit the disk");
    const lacking = [...runsIn(sums.unknown, { start, count })];
    sums.fillUnknown({ start, count }, kind === SUMS ? words.subarray(at + 3, end) : undefined);
    for (const run of lacking) sums.borrowed.addRange(run.start, run.count);
    at = end;
  }
  return false;
}

/** Serves checksums to the source hosts of VMs that have migrated here. Call this before the network starts. */
export function lendSums(deps: LendingDeps): Promise<void> {
  return deps.network.handle(SUMS_PROTOCOL, async (channel) => {
    try {
      for await (const frame of channel.frames())
        await answer(deps, channel, Request.parse(JSON.parse(new TextDecoder().decode(frame))));
      await channel.close();
    } catch (error) {
      channel.abort(new Error(messageOf(error)));
    }
  });
}

function answer({ domains, metadata, self }: LendingDeps, channel: Channel, request: Request): Promise<void> {
  const { domain, generation, disk, runs } = request;
  const refuseOthers = async (): Promise<void> => {
    const known = await metadata.domains.get(domain);
    const replica = await metadata.replicas.get(domain, channel.peer);
    if (known?.owner !== self || known.generation !== generation + 1 || replica?.generation !== generation)
      throw new Error("the VM is not here, or has come from another host");
  };
  return closing(async (later) => {
    await refuseOthers();
    const sums = later(await domains.vbds.sums.read(domain, disk));
    const words: number[] = [];
    const send = async (): Promise<void> => {
      // Check again: if the VM has migrated away meanwhile, the checksums describe a different state.
      await refuseOthers();
      await channel.send(encodeSums(Uint32Array.from(words.splice(0))));
    };
    let end = 0;
    for (const [gap, count] of runs) {
      end += gap + count;
      if (end > sums.blockCount) throw new Error("these blocks lie outside the disk");
      for (const part of partsIn(sums, { start: end - count, count }))
        if (words.push(...part) >= FRAME_WORDS) await send();
    }
    words.push(END);
    await send();
  });
}

function* partsIn(sums: SumFile, run: BlockRun): Generator<number[]> {
  for (const known of gapsIn(run, runsIn(sums.unknown, run))) {
    for (const { start, count } of gapsIn(known, sums.storedIn(known))) yield [ZEROES, start, count];
    for (const stored of sums.storedIn(known)) yield [SUMS, stored.start, stored.count, ...sums.get(stored)];
  }
}

/** Yields what is left of `run` without its `parts`, which are in order. */
function* gapsIn(run: BlockRun, parts: Iterable<BlockRun>): Generator<BlockRun> {
  let { start } = run;
  for (const part of parts) {
    if (part.start > start) yield { start, count: part.start - start };
    start = part.start + part.count;
  }
  if (start < run.start + run.count) yield { start, count: run.start + run.count - start };
}
