/**
 * Lets a restore from another host outlast its connection. A connection through a relay or a NAT router is cut after
 * seconds of silence, and a restore may take hours.
 */

import { isDeepStrictEqual } from "node:util";
import { untilAborted } from "../../../storage/queues.ts";
import { type CloseLater, closingWith } from "../../system/closing.ts";
import { LinkLost, retrying } from "../transfer/connection.ts";
import type { RestoreSource } from "./restore-source.ts";

/** A request fails if it has got no answer this long after its connection was first lost. */
const PATIENCE_MS = 10 * 60_000;
const PASSING_CODES = ["NETWORK_LOST", "NETWORK_CLOSED", "NETWORK_UNREACHABLE", "NETWORK_FRAME_TRUNCATED"];

export type Reconnecting = {
  /** Opens the point on a new connection. */
  open(point: string, later: CloseLater): Promise<RestoreSource>;
  point: string;
  hostName: string;
};

/** Opens the point. The first attempt is not retried, so that the user sees a failure at once. */
export async function reconnecting(
  { open, point, hostName }: Reconnecting,
  later: CloseLater,
): Promise<RestoreSource> {
  const closed = new AbortController();
  const { signal } = closed;
  let connections = new AsyncDisposableStack();
  later({
    close: () => {
      closed.abort(new Error("it was interrupted"));
      return connections.disposeAsync();
    },
  });
  let current = open(point, closingWith(connections));
  const state = await (await current).describe();

  const reopen = async (): Promise<RestoreSource> => {
    signal.throwIfAborted();
    const stale = connections;
    connections = new AsyncDisposableStack();
    connections.use(stale);
    const source = await open(state.point, closingWith(connections));
    // Close the old connection only now: if it was merely silent, it has kept the point pinned.
    await stale.disposeAsync();
    // Check that it is the same point: while the connection was lost, another point may have got its name.
    if (isDeepStrictEqual(await source.describe(), state)) return source;
    throw new Error(`point ${state.point} has changed on ${hostName} while the connection was lost`);
  };
  const ask = <T>(request: (source: RestoreSource) => Promise<T>): Promise<T> => {
    let lostAtMs: number | undefined;
    let used: Promise<RestoreSource> | undefined;
    const attempt = (): Promise<T> => {
      // Requests that have failed together share the next connection.
      if (current === used) current = reopen();
      used = current;
      return untilAborted(used.then(request), signal);
    };
    const goesOnAfter = (error: unknown): boolean => {
      lostAtMs ??= performance.now();
      return mayPass(error) && performance.now() - lostAtMs <= PATIENCE_MS;
    };
    return retrying(attempt, { signal, goesOnAfter });
  };
  return {
    describe: async () => state,
    pieces: (vbd, first) => ask((source) => source.pieces(vbd, first)),
    read: (vbd, piece, digests) => ask((source) => source.read(vbd, piece, digests)),
    confirm: () => ask((source) => source.confirm()),
  };
}

/** Whether the error is a connection failure, which is worth a retry. A refusal by the other host is final. */
function mayPass(error: unknown): boolean {
  const { code = "", name } = error as { code?: string; name?: string };
  return error instanceof LinkLost || PASSING_CODES.includes(code) || name === "TimeoutError";
}
