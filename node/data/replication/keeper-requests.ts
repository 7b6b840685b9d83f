/** Short sessions with a host that keeps a replica (the "keeper"), in which no recovery point is sent. */

import { messageOf } from "../../../protocol/errors.ts";
import { POINTS_PROTOCOL } from "../../../protocol/limits.ts";
import type { Schedule } from "../../../protocol/messages.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { wordsOf } from "../../errors/peer-words.ts";
import { say } from "../replicas/point-link.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import { OutgoingPoint, type OutgoingPointDeps, type PointRequest } from "./outgoing-point.ts";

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
  { network, addressOf }: Pick<OutgoingPointDeps, "network" | "addressOf">,
  host: string,
  {
    isExported,
    ...told
  }: { domain: string; generation: number; schedules: readonly Schedule[]; isExported?: boolean },
): Promise<void> {
  const signal = AbortSignal.timeout(ANSWER_MS);
  try {
    const connection = await network.dial(await addressOf(host), signal);
    try {
      const channel = await connection.open(POINTS_PROTOCOL, signal);
      signal.addEventListener("abort", () => channel.abort(new Error("that host does not answer")));
      await say(channel, { type: "schedules", ...told });
      if (isExported) await say(channel, { type: "exported" });
      await channel.close();
      // The other host ends the session when it has stored them.
      for await (const _frame of channel.frames()) break;
    } finally {
      await connection.close();
    }
  } catch {
    // The host is absent.
  }
}
