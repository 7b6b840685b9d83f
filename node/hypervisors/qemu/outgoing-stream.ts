/**
 * The socket to which QEMU writes a VM's memory. QEMU connects to it, or, if it runs in a sandbox, gets it from this
 * process.
 */

import { randomBytes } from "node:crypto";
import { unlinkSync } from "node:fs";
import { createServer } from "node:net";
import { quietly } from "../../../protocol/errors.ts";
import { listening } from "../../system/listening.ts";
import type { DomainFolder } from "../domain-folder.ts";
import { HypervisorError } from "../errors.ts";
import { passSocket } from "../qmp/passed-socket.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { MemoryPieces } from "./memory-pieces.ts";

export type OutgoingStream = {
  /** The argument `uri` of QEMU's command `migrate`. */
  uri: string;
  /** The memory stream in pieces. Rejects if QEMU did not begin to write. */
  pieces: Promise<MemoryPieces>;
  /** Call this when the migration is over. */
  over(): void;
  /** Call this if QEMU refused the migration. */
  refused(): void;
};

/** The name by which QEMU refers to the socket that this process has passed to it. */
const STREAM_NAME = "sojourn-out";

/** Opens the stream of a VM whose folder is `folder`. */
export function openStream(client: QmpClient, folder: DomainFolder): Promise<OutgoingStream> {
  if (folder.isGuarded()) return passStream(client);
  return serveStream(folder.streamPath(randomBytes(4).toString("hex")));
}

export async function serveStream(path: string): Promise<OutgoingStream> {
  const accepted = Promise.withResolvers<MemoryPieces>();
  accepted.promise.catch(() => {});
  const server = createServer({ pauseOnConnect: true }, (socket) => {
    accepted.resolve(new MemoryPieces(socket));
    server.close();
  });
  server.maxConnections = 1;
  server.once("close", () => {
    accepted.reject(gone("QEMU did not begin to send the VM's memory"));
    // Closing the server may have removed the file already.
    quietly(() => unlinkSync(path));
  });
  await listening(server, { path });
  const over = (): void => void server.close();
  return { uri: `unix:${path}`, pieces: accepted.promise, over, refused: over };
}

/**
 * Passes a socket for the memory stream to a sandboxed QEMU. QEMU closes it when the migration ends. This process must
 * close it only if QEMU refuses the migration.
 */
async function passStream(client: QmpClient): Promise<OutgoingStream> {
  const pieces = new MemoryPieces(await passSocket(client, STREAM_NAME));
  return {
    uri: `fd:${STREAM_NAME}`,
    pieces: Promise.resolve(pieces),
    over: () => {},
    refused: () => pieces.destroy(),
  };
}

export function gone(what: string): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason: `QEMU: ${what}` });
}
