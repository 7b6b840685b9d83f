/**
 * Reads a recovery point for a restore, on this host or on the host that keeps it (POINTS.md §22.9).
 *
 * A request is one frame of JSON. Requests are answered in order, each with one frame: the byte 0 and the result, or
 * the byte 1 and the reason of a failure. Only the VM's own host is answered.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { RESTORE_PROTOCOL } from "../../../protocol/limits.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { ControlSide } from "../../ipc/control-side.ts";
import type { RestoredState } from "../../ipc/restore-side.ts";
import { NetworkError } from "../../network/errors.ts";
import type { Channel, Network } from "../../network/network.ts";
import { type CloseLater, closing } from "../../system/closing.ts";
import { type ReplicaSnapshotDeps, replicaSnapshot } from "../backup/replica-snapshot.ts";
import { withFormats } from "../domains/qcow2-vbds.ts";
import { DescribedState, type RestoreSource, sourceOf, WINDOW_PIECES } from "./restore-source.ts";

type Wanted = { domain: string; point: string };

const Index = z.int().min(0);
const Request = z.discriminatedUnion("type", [
  z.object({
    type: z.literal("open"),
    domain: z.string().max(256),
    point: z.string().max(256),
    generation: Index.optional(),
  }),
  z.object({ type: z.literal("pieces"), vbd: Index, first: Index }),
  z.object({ type: z.literal("read"), vbd: Index, piece: Index, digests: z.base64().max(4096).optional() }),
  z.object({ type: z.literal("confirm") }),
]);
type Request = z.infer<typeof Request>;

const Pieces = z.array(Index).max(WINDOW_PIECES);

const [DONE, FAILED] = [0, 1];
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
      let source: RestoreSource | undefined;
      const answer = async (request: Request): Promise<Uint8Array> => {
        if (source !== undefined) return answerFrom(source, request);
        if (request.type !== "open") throw new Error("no point is open");
        if (!(await isOwner(deps, channel.peer, request)))
          throw new Error("it has no replica of the VM that comes from this host");
        source = await openPoint(deps, request, later);
        const state = await source.describe();
        // The VM's host keeps its own settings, and they may be too long for a frame.
        return jsonOf({ ...state, settings: { ...state.settings, config: "" } });
      };
      try {
        for await (const frame of framesOf(channel)) {
          const answered = await answer(Request.parse(parsed(frame))).then(
            (result) => [Uint8Array.of(DONE), result],
            (error: unknown) => [Uint8Array.of(FAILED), Buffer.from(messageOf(error))],
          );
          await channel.send(answered);
        }
        await channel.close();
      } catch (error) {
        // The other host closes the connection when it has what it needs.
        if ((error as { code?: string }).code !== "NETWORK_LOST") throw error;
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
      throw new Error("a point is open already");
  }
}

/**
 * Opens a point on another host. Its description has no settings. Rejects with NETWORK_NO_PROTOCOL for an older
 * version.
 */
export async function openRemotePoint(
  network: Pick<Network, "dial">,
  {
    address,
    hostName,
    ...wanted
  }: Wanted & { address: string; hostName: string; generation?: number | undefined },
  later: CloseLater,
): Promise<RestoreSource> {
  const signal = AbortSignal.timeout(DIAL_MS);
  const connection = await network.dial(address, signal);
  later({ close: () => connection.close().catch(() => undefined) });
  connection.outlastSilence?.();
  const channel = await connection.open(RESTORE_PROTOCOL, signal);
  const answers = framesOf(channel);
  const ask = async (request: Request): Promise<Uint8Array> => {
    // Both calls keep their order among concurrent callers.
    const [, answer] = await Promise.all([channel.send(jsonOf(request)), answers.next()]);
    if (answer.done) {
      const reason = `${hostName} has closed it`;
      throw new NetworkError({ code: "NETWORK_LOST", peer: channel.peer, reason });
    }
    const body = answer.value.subarray(1);
    if (answer.value[0] === DONE) return body;
    throw new Error(`${hostName} says: ${Buffer.from(body.subarray(0, 1000)).toString()}`);
  };
  const state = DescribedState.parse(parsed(await ask({ type: "open", ...wanted })));
  return {
    describe: async () => state,
    pieces: async (vbd, first) => Pieces.parse(parsed(await ask({ type: "pieces", vbd, first }))),
    read: (vbd, piece, digests) =>
      ask({ type: "read", vbd, piece, ...(digests && { digests: Buffer.from(digests).toString("base64") }) }),
    confirm: async () => void (await ask({ type: "confirm" })),
  };
}

/** Returns the channel's frames. Aborts the channel if the next one is awaited for too long. */
async function* framesOf(channel: Channel): AsyncGenerator<Uint8Array> {
  const frames = channel.frames();
  for (;;) {
    const timer = setTimeout(() => channel.abort(new Error("the other host is silent")), SILENCE_MS).unref();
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
