/** The request in which two hosts tell each other their versions. An invitation's key allows it too. */

import { z } from "zod";
import { type Release, VERSION_PROTOCOL } from "../../../protocol/versions.ts";
import type { Connection, Network } from "../../transport/network.ts";
import { answerOn, askHost } from "./request.ts";

export const VersionText = z
  .string()
  .max(64)
  .regex(/^\d+\.\d+\.\d+[\w.+-]*$/);

/** Later releases may add fields. */
export const ToldRelease = z.object({ version: VersionText, oldest: VersionText });

/** Answers with `own`, after `onTold` has got the asker's release. Call it before the network starts. */
export function answerVersion(
  network: Pick<Network, "handle">,
  own: Release,
  onTold: (host: string, release: Release) => void,
): Promise<void> {
  return answerOn(network, { protocol: VERSION_PROTOCOL, question: ToldRelease }, async (host, release) => {
    onTold(host, release);
    return own;
  });
}

/** Returns undefined if the other host runs 0.6.0 or earlier, which lack this request. */
export async function askVersion(
  connection: Connection,
  own: Release,
  signal: AbortSignal,
): Promise<Release | undefined> {
  const to = { host: connection.peer, protocol: VERSION_PROTOCOL };
  try {
    return ToldRelease.parse(await askHost({ connect: async () => connection }, to, own, signal));
  } catch (error) {
    if ((error as { code?: string }).code === "NETWORK_NO_PROTOCOL") return undefined;
    throw error;
  }
}
