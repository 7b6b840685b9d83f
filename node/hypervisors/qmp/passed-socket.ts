/**
 * Connects this process with a QEMU in a sandbox, which cannot open our sockets. Creates a pair of connected sockets
 * and passes one of them to QEMU.
 */

import { closeSync } from "node:fs";
import { Socket, type SocketConstructorOpts } from "node:net";
import { descriptorCalls } from "../../system/descriptors.ts";
import type { QmpClient } from "./qmp-client.ts";

/**
 * Returns this process's end of the connection. The socket reads nothing until it is told to. QEMU's commands refer
 * to the other end as `fd:<name>`.
 */
export async function passSocket(client: QmpClient, name: string): Promise<Socket> {
  const [ours, theirs] = descriptorCalls()!.pair();
  const options = { fd: ours, readable: true, writable: true, pauseOnCreate: true };
  const socket = new Socket(options as SocketConstructorOpts);
  // Keep this listener: an error without one would end the process. Later errors are reported by each write.
  socket.on("error", () => undefined);
  try {
    await client.executeWith(theirs, "getfd", { fdname: name });
    return socket;
  } catch (error) {
    socket.destroy();
    throw error;
  } finally {
    closeSync(theirs);
  }
}
