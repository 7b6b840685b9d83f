/**
 * Asks whether the cluster has excluded this host, and so may have restored its VMs (OWNERSHIP.md §15.10). Members say
 * so in the handshake. While eight secrets are valid, they only end each connection after it, so that counts too.
 */

import { NodeError } from "../../errors/errors.ts";
import { NetworkError, NOT_ADMITTED } from "../../transport/errors.ts";
import { AnswerCache } from "../answer-cache.ts";
import type { ApiDeps } from "../deps.ts";

const ASKED_MAX = 8;
const ANSWER_MS = 3_000;
/** Try several times: a member whose daemon is stopping also ends a connection, but only once. */
const ATTEMPTS = 3;
/** The answer is kept for so long, or each VM of a booting host would wait for the silent members again. */
const KEPT_MS = 15_000;

export class Exclusion {
  readonly #deps: ApiDeps;
  readonly #answers = new AnswerCache(KEPT_MS, () => performance.now());

  constructor(deps: ApiDeps) {
    this.#deps = deps;
  }

  /** Silent members exclude nobody, or no VM would start after a power cut. */
  async isLikely(): Promise<boolean> {
    const { recovery } = this.#deps;
    const [isRejected] = await Promise.all([this.#isRejected(), recovery.knowPlacements()]);
    return isRejected || recovery.isExcluded();
  }

  async #isRejected(): Promise<boolean> {
    const deps = this.#deps;
    const others = deps.peers.views().map(({ host }) => host);
    if (others.some((host) => deps.membership.statusOf(host) === "alive")) return false;
    const answers = await this.#answers.get("members", () =>
      Promise.all(others.slice(0, ASKED_MAX).map((host) => knock(deps, host))),
    );
    return answers.includes("rejects") && !answers.includes("answers");
  }
}

async function knock({ reader }: ApiDeps, host: string): Promise<"answers" | "rejects" | "silent"> {
  for (let attempt = 0; attempt < ATTEMPTS; attempt++) {
    try {
      await reader.read(host, { method: "acknowledged", params: {} }, ANSWER_MS);
      return "answers";
    } catch (error) {
      if (!(error instanceof NodeError) || error.code !== "PEER_UNREACHABLE") return "answers";
      if (!isRejection(error.cause)) return "silent";
    }
  }
  return "rejects";
}

/** NETWORK_LOST counts too: the request may have shared another dial's connection just as that was closed. */
function isRejection(error: unknown): boolean {
  if (!(error instanceof NetworkError)) return false;
  const { detail } = error;
  return (
    detail.code === "NETWORK_LOST" || (detail.code === "NETWORK_REFUSED" && detail.reason === NOT_ADMITTED)
  );
}
