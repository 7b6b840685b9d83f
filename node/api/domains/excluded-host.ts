/**
 * Keeps a revoked host from booting a VM that the cluster may have restored from a backup (OWNERSHIP.md §15.10). A host
 * that was down at its revocation is never told. It only finds that members end each connection after the handshake.
 */

import { NodeError } from "../../errors/errors.ts";
import { NetworkError, NOT_ADMITTED } from "../../transport/errors.ts";
import { revocationOf } from "../cluster/member-rows.ts";
import type { ApiDeps } from "../deps.ts";

const ASKED_MAX = 8;
const ANSWER_MS = 3_000;
/** Try several times: a member whose daemon is stopping also ends a connection, but only once. */
const ATTEMPTS = 3;

/** Throws HOST_EXCLUDED. Silent members do not block the start, or no VM would start after a power cut. */
export async function refuseIfExcluded(deps: ApiDeps, domain: string): Promise<void> {
  if (await isExcluded(deps)) throw new NodeError("HOST_EXCLUDED", { domain, dataDir: deps.dataDir });
}

async function isExcluded(deps: ApiDeps): Promise<boolean> {
  const { self, peers, membership } = deps;
  if (revocationOf(deps, self) !== undefined) return true;
  const others = peers.views().map(({ host }) => host);
  if (others.some((host) => membership.statusOf(host) === "alive")) return false;
  const answers = await Promise.all(others.slice(0, ASKED_MAX).map((host) => knock(deps, host)));
  return answers.includes("rejects") && !answers.includes("answers");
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
