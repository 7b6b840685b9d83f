/**
 * Lets a restore from another host outlast its connection. A connection through a relay or a NAT router is cut after
 * seconds of silence, and a restore may take hours.
 */

import { setTimeout as pause } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { backOffMs } from "../../../protocol/back-off.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { CloseLater } from "../../system/closing.ts";
import type { RestoreSource } from "./restore-source.ts";

const RETRY = { firstMs: 250, maxMs: 5_000 };
/** A request fails if it has got no answer this long after its connection was first lost. */
const PATIENCE_MS = 10 * 60_000;
const PASSING_CODES = ["NETWORK_LOST", "NETWORK_CLOSED", "NETWORK_UNREACHABLE", "NETWORK_FRAME_TRUNCATED"];

export type Reconnecting = {
  /** Opens the point on a new connection. */
  open(point: string, later: CloseLater): Promise<RestoreSource>;
  point: string;
  hostName: string;
};

/** Opens the point. A failure of this first attempt is not waited out, because the user has just typed the command. */
export async function reconnecting(
  { open, point, hostName }: Reconnecting,
  later: CloseLater,
): Promise<RestoreSource> {
  const closed = new AbortController();
  const { signal } = closed;
  const resources: { close(): unknown }[] = [];
  const closeAll = async (): Promise<void> => {
    for (const resource of resources.splice(0).reverse()) await resource.close();
  };
  const keep: CloseLater = (resource) => {
    resources.push(resource);
    // A dial may end after the restore has.
    if (signal.aborted) void closeAll();
    return resource;
  };
  later({
    close: () => {
      closed.abort(new Error("it was interrupted"));
      return closeAll();
    },
  });
  let current = open(point, keep);
  const state = await (await current).describe();

  const reopen = async (failures: number): Promise<RestoreSource> => {
    await closeAll();
    await pause(backOffMs(failures, RETRY), undefined, { signal });
    const source = await open(state.point, keep);
    // Without a connection the point was not pinned, and a name may be used again.
    if (isDeepStrictEqual(await source.describe(), state)) return source;
    throw new Error(`point ${state.point} has changed on ${hostName} while the connection was lost`);
  };
  const ask = async <T>(request: (source: RestoreSource) => Promise<T>): Promise<T> => {
    let lostAtMs: number | undefined;
    for (let failures = 0; ; failures++) {
      const used = current;
      try {
        return await untilAborted(used.then(request), signal);
      } catch (error) {
        signal.throwIfAborted();
        lostAtMs ??= performance.now();
        if (!mayPass(error) || performance.now() - lostAtMs > PATIENCE_MS) throw error;
        // Requests that have failed together share the next connection.
        if (current === used) current = reopen(failures);
      }
    }
  };
  return {
    describe: async () => state,
    pieces: (vbd, first) => ask((source) => source.pieces(vbd, first)),
    read: (vbd, piece, digests) => ask((source) => source.read(vbd, piece, digests)),
    confirm: () => ask((source) => source.confirm()),
  };
}

/** Whether the way to the other host has failed. A refusal by that host is final. */
function mayPass(error: unknown): boolean {
  const { code = "", name } = error as { code?: string; name?: string };
  return PASSING_CODES.includes(code) || name === "TimeoutError";
}
