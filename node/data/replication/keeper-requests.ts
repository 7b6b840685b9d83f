/** Short sessions with a host that keeps a replica (the "keeper"), in which no recovery point is sent. */

import { messageOf } from "../../../protocol/errors.ts";
import { POINTS_PROTOCOL } from "../../../protocol/limits.ts";
import type { Schedule } from "../../../protocol/messages.ts";
import type { PointSenderMessage } from "../../../protocol/points/messages.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { wordsOf } from "../../errors/peer-words.ts";
import { say } from "../replicas/point-link.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import { OutgoingPoint, type OutgoingPointDeps, type PointRequest } from "./outgoing-point.ts";

export type KeeperDeps = Pick<OutgoingPointDeps, "network" | "addressOf">;

/**
 * A host that has not answered after this time counts as absent. With `wan` timings, the handshake alone may take 45 s.
 */
const ANSWER_MS = 60_000;

/** Asks whether the host would keep a replica. Throws PROTECTION_REFUSED. */
export async function greet(
  deps: OutgoingPointDeps,
  domain: DomainRecord,
  { host, name, ...request }: Pick<Schedule, "host"> & Pick<PointRequest, "firstAnswers"> & { name: string },
): Promise<void> {
  const protection = { domain: domain.id, host };
  const limiter = new RateLimiter(deps.clock, []);
  const point = new OutgoingPoint(deps, { ...request, domain, protection, limiter });
  const timer = setTimeout(() => point.end(new Error("that host does not answer")), ANSWER_MS);
  try {
    await point.greet();
  } catch (error) {
    throw new NodeError("PROTECTION_REFUSED", {
      domain: domain.name,
      host: name,
      reason: wordsOf(name, messageOf(error)),
      remedy: "`sojourn hosts` lists the others; nothing was changed",
    });
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Sends changed schedules to a host with a replica. Never rejects, because the next point carries the schedules too.
 */
export async function tellSchedules(
  deps: KeeperDeps,
  host: string,
  {
    isExported,
    ...told
  }: { domain: string; generation: number; schedules: readonly Schedule[]; isExported?: boolean },
): Promise<void> {
  const messages: PointSenderMessage[] = [{ type: "schedules", ...told }];
  if (isExported) messages.push({ type: "exported" });
  // Ignore the error: the host is absent.
  await sendToKeeper(deps, host, { messages }).catch(() => undefined);
}

/** Resolves when the host has stored what the messages say. The first one is `schedules`. */
export async function sendToKeeper(
  { network, addressOf }: KeeperDeps,
  host: string,
  request: { messages: readonly PointSenderMessage[]; signal?: AbortSignal | undefined },
): Promise<void> {
  const signal = AbortSignal.any([
    AbortSignal.timeout(ANSWER_MS),
    ...(request.signal ? [request.signal] : []),
  ]);
  const connection = await network.dial(await addressOf(host), signal);
  try {
    const channel = await connection.open(POINTS_PROTOCOL, signal);
    signal.addEventListener("abort", () => channel.abort(new Error("that host does not answer")));
    for (const message of request.messages) await say(channel, message);
    await channel.close();
    // The other host ends the session when it has stored them.
    for await (const _frame of channel.frames()) break;
  } finally {
    await connection.close();
  }
}
