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
import { asHostTakesIt } from "./replica-layers.ts";

/**
 * A host that has not answered after this time counts as absent. With `wan` timings, the handshake alone may take 45 s.
 */
const ANSWER_MS = 60_000;

/** Asks whether the host would keep a replica as the schedule says. Throws PROTECTION_REFUSED. */
export async function greet(
  deps: OutgoingPointDeps,
  domain: DomainRecord,
  {
    host,
    keep = 1,
    name,
    ...request
  }: Pick<Schedule, "host" | "keep"> & Pick<PointRequest, "firstAnswers"> & { name: string },
): Promise<void> {
  const protection = { domain: domain.id, host };
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(new Error("that host does not answer")), ANSWER_MS);
  const ask = async ({ signal }: AbortController): Promise<readonly string[]> => {
    const taken = await asHostTakesIt(deps, domain, { host, signal });
    const limiter = new RateLimiter(deps.clock, []);
    const point = new OutgoingPoint(deps, { ...request, domain: taken, protection, limiter });
    signal.throwIfAborted();
    signal.addEventListener("abort", () => point.end(signal.reason as Error));
    return point.greet();
  };
  const refused = (reason: string, remedy: string): NodeError =>
    new NodeError("PROTECTION_REFUSED", { domain: domain.name, host: name, reason, remedy });
  const update = `install this version on ${name}, too`;
  const abilities = await ask(late)
    .catch((error: unknown) => {
      if ((error as { code?: string }).code === "NETWORK_NO_PROTOCOL")
        throw refused("it runs an earlier version of Sojourn", update);
      throw refused(wordsOf(name, messageOf(error)), "`sojourn hosts` lists the others; nothing was changed");
    })
    .finally(() => clearTimeout(timer));
  if (keep > 1 && !abilities.includes("kept-points"))
    throw refused("it runs an earlier version of Sojourn, which keeps only the last point", update);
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
    // The host is absent, or runs an earlier version.
  }
}
