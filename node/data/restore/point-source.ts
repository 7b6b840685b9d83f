/**
 * Reads a recovery point for a restore, on this host or on the host that keeps it (POINTS.md §22.9).
 *
 * A request is one frame of JSON. Requests are answered in order, each with one frame: the byte 0 and the result, or
 * the byte 1 and the reason of a failure, or the byte 2 and the length of a result that follows in compressed frames.
 * Only the VM's own host is answered.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { diskLayersOf } from "../../../protocol/layers.ts";
import { RESTORE_PROTOCOL } from "../../../protocol/limits.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { ControlSide } from "../../ipc/control-side.ts";
import type { RestoredState } from "../../ipc/restore-side.ts";
import type { Clock } from "../../system/clock.ts";
import { type CloseLater, closing } from "../../system/closing.ts";
import type { Channel, Network } from "../../transport/network.ts";
import { type ReplicaSnapshotDeps, replicaSnapshot } from "../backup/replica-snapshot.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import { BulkConnection, type BulkDeps, LinkLost } from "../transfer/connection.ts";
import { decodePiece } from "../transfer/packing/piece.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import {
  DescribedState,
  PIECE_BYTES,
  type RestoreSource,
  sourceOf,
  WINDOW_PIECES,
} from "./restore-source.ts";

type Wanted = { domain: string; point: string };

const Index = z.int().min(0);
const Request = z.discriminatedUnion("type", [
  z.object({
    type: z.literal("open"),
    domain: z.string().max(256),
    point: z.string().max(256),
    generation: Index.optional(),
    compress: z.boolean().optional(),
  }),
  z.object({ type: z.literal("pieces"), vbd: Index, first: Index }),
  z.object({
    type: z.literal("read"),
    vbd: Index,
    piece: Index,
    digests: z.base64().max(4096).optional(),
    bytesPerSecond: z.int().min(1).optional(),
  }),
  z.object({ type: z.literal("confirm") }),
]);
type Request = z.infer<typeof Request>;

const Pieces = z.array(Index).max(WINDOW_PIECES);
const ResultLength = Index.max(2 * PIECE_BYTES);

const [DONE, FAILED, FOLLOWS] = [0, 1, 2];
const DIAL_MS = 45_000;
/** A channel ends after this long without a frame. That is also how long the user has to confirm the restore. */
const SILENCE_MS = 10 * 60_000;

/** Opens a point of this host. Later points cannot displace it until `later` closes it. Throws POINT_UNKNOWN. */
export async function openPoint(
  deps: ReplicaSnapshotDeps,
  { domain: id, point }: Wanted,
  later: CloseLater,
): Promise<RestoreSource> {
  let ended: string | undefined;
  const onEnd = async (reason: string): Promise<void> => {
    ended = reason;
  };
  const snapshot = later(await replicaSnapshot(deps, id, { point, onEnd }));
  const { name, hypervisor, memoryBytes, config } = snapshot.domain;
  const state: RestoredState = {
    domain: id,
    name,
    point: snapshot.name,
    atMs: snapshot.atMs,
    settings: { hypervisor, memoryBytes, config },
    vbds: withFormats(snapshot.domain, snapshot.vbds).map(({ name, isQcow2, store: { sizeBytes } }) => {
      return { name, format: isQcow2 ? "qcow2" : "raw", sizeBytes, isPadded: true };
    }),
    notes: snapshot.warning === undefined ? [] : [snapshot.warning],
  };
  const confirm = async (): Promise<void> => {
    if (ended !== undefined) throw new Error(ended);
    await snapshot.refuseChanged?.();
  };
  return sourceOf(state, { stores: snapshot.vbds.map(({ store }) => store), confirm });
}

export type ServingDeps = ReplicaSnapshotDeps & {
  metadata: Pick<Metadata, "domains">;
  network: Pick<Network, "handle">;
  control: Pick<ControlSide, "doubtOfArrival">;
  clock: Clock;
};

/** Whether `peer` owns the VM. It has to prove that if it has sent no point since it got the VM. */
async function isOwner(
  { metadata, control }: ServingDeps,
  peer: string,
  { domain, generation = 0 }: Extract<Request, { type: "open" }>,
): Promise<boolean> {
  const known = await metadata.domains.get(domain);
  if (known === undefined) return false;
  if (known.owner === peer) return true;
  if (generation <= known.generation) return false;
  return (await control.doubtOfArrival(domain, { owner: peer, generation })) === undefined;
}

/** Answers the hosts that restore their VMs from this host's points. Call this before the network starts. */
export function servePoints(deps: ServingDeps): Promise<void> {
  return deps.network.handle(RESTORE_PROTOCOL, (channel, connection) =>
    closing(async (later) => {
      connection.outlastSilence?.();
      // Only the reader watches for a stall. This host keeps the point pinned while the link is down.
      const bulk = new BulkConnection(connection);
      connection.onClose(() => void bulk.release());
      const limiter = new RateLimiter(deps.clock, []);
      const { queue, pieces } = bulk.sender(channel, limiter);
      let source: RestoreSource | undefined;
      const answer = async (request: Request): Promise<Uint8Array> => {
        if (source !== undefined) return answerFrom(source, request);
        if (request.type !== "open")
          throw new Error("a restore requested data before it had opened a recovery point");
        if (!(await isOwner(deps, channel.peer, request)))
          throw new Error("that host has no replica of the VM that this host may read");
        source = await openPoint(deps, request, later);
        const state = await source.describe();
        // Send only the backing files of the settings. The VM's host needs no more, and all settings may not fit into a
        // frame.
        const layers = state.vbds.flatMap(({ name }) => diskLayersOf(state.settings, name).slice(0, 1));
        const config = JSON.stringify({ layers });
        // A restoring host of 0.6.0 limits the rate here only if it is told `compresses`.
        return jsonOf({ ...state, settings: { ...state.settings, config }, compresses: true });
      };
      try {
        for await (const frame of framesOf(channel)) {
          const request = Request.parse(parsed(frame));
          const result = await answer(request).catch(messageOf);
          if (typeof result === "string") await queue.add([Uint8Array.of(FAILED), Buffer.from(result)]);
          else if (request.type === "read") {
            const { bytesPerSecond = Infinity } = request;
            limiter.change([{ bytesPerSecond }]);
            await queue.add([Uint8Array.of(FOLLOWS), jsonOf(result.length)]);
            await pieces(result);
          } else await queue.add([Uint8Array.of(DONE), result]);
        }
        await queue.drained();
        await channel.close();
      } catch (error) {
        // The other host closes the connection when it has what it needs.
        if (!bulk.signal.aborted && (error as { code?: string }).code !== "NETWORK_LOST") throw error;
      }
    }),
  );
}

async function answerFrom(source: RestoreSource, request: Request): Promise<Uint8Array> {
  switch (request.type) {
    case "pieces":
      return jsonOf(await source.pieces(request.vbd, request.first));
    case "read": {
      const { vbd, piece, digests } = request;
      return source.read(vbd, piece, digests === undefined ? undefined : Buffer.from(digests, "base64"));
    }
    case "confirm":
      await source.confirm();
      return new Uint8Array();
    case "open":
      throw new Error("this restore has already opened a recovery point");
  }
}

type RemotePoint = Wanted & {
  address: string;
  hostName: string;
  limiter: RateLimiter;
  generation?: number | undefined;
};

/** Opens a point on another host. Its settings have only the backing file of each disk. */
export async function openRemotePoint(
  deps: BulkDeps,
  { address, hostName, limiter, ...wanted }: RemotePoint,
  later: CloseLater,
): Promise<RestoreSource> {
  const signal = AbortSignal.timeout(DIAL_MS);
  const bulk = later(await BulkConnection.dial(deps, address, signal));
  bulk.connection.outlastSilence?.();
  const channel = await bulk.open(RESTORE_PROTOCOL, signal);
  const answers = framesOf(channel);
  const reading = new SerialQueue();
  const ask = async (request: Request): Promise<Uint8Array> => {
    // Both calls keep their order among concurrent callers.
    const sent = channel.send(jsonOf(request));
    const [, result] = await Promise.all([
      sent,
      reading.run(() => nextResult(answers, hostName), bulk.signal),
    ]);
    return result;
  };
  // A host of 0.6.0 compresses, and limits its rate, only if it is asked to `compress`.
  const state = DescribedState.parse(parsed(await ask({ type: "open", ...wanted, compress: true })));
  return {
    describe: async () => state,
    pieces: async (vbd, first) => Pieces.parse(parsed(await ask({ type: "pieces", vbd, first }))),
    read: (vbd, piece, known) => {
      const { bytesPerSecond } = limiter;
      const request = {
        type: "read",
        vbd,
        piece,
        digests: known && Buffer.from(known).toString("base64"),
      } as const;
      return ask(bytesPerSecond === Infinity ? request : { ...request, bytesPerSecond });
    },
    confirm: async () => void (await ask({ type: "confirm" })),
  };
}

/** Reads the answer to one request. */
async function nextResult(frames: AsyncGenerator<Uint8Array>, hostName: string): Promise<Uint8Array> {
  const next = async (): Promise<Uint8Array> => {
    const frame = await frames.next();
    if (frame.done) throw new LinkLost(`${hostName} has closed the connection`);
    return frame.value;
  };
  const answer = await next();
  const body = answer.subarray(1);
  if (answer[0] === DONE) return body;
  if (answer[0] !== FOLLOWS)
    throw new Error(`${hostName} says: ${Buffer.from(body.subarray(0, 1000)).toString()}`);
  const pieces: Uint8Array[] = [];
  for (let leftBytes = ResultLength.parse(parsed(body)); leftBytes > 0; ) {
    const { bytes } = await decodePiece(await next());
    pieces.push(bytes);
    leftBytes -= bytes.length;
  }
  return Buffer.concat(pieces);
}

/** Returns the channel's frames. Aborts the channel if the next one is awaited for too long. */
async function* framesOf(channel: Channel): AsyncGenerator<Uint8Array> {
  const frames = channel.frames();
  for (;;) {
    const timer = setTimeout(
      () => channel.abort(new Error("the other host does not answer")),
      SILENCE_MS,
    ).unref();
    const next = await frames.next().finally(() => clearTimeout(timer));
    if (next.done) return;
    yield next.value;
  }
}

function jsonOf(value: unknown): Uint8Array {
  return Buffer.from(JSON.stringify(value));
}

function parsed(frame: Uint8Array): unknown {
  return JSON.parse(new TextDecoder().decode(frame));
}
