/** Starts, finds and ends a host's switch process. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, rmSync } from "node:fs";
import type { Socket } from "node:net";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { quietly } from "../../protocol/errors.ts";
import { withStandardStreamsOnly } from "../../storage/files/inherited-descriptors.ts";
import { connectUnix } from "../system/connect-unix.ts";
import { runFolder } from "../system/run-folder.ts";
import { ORDERS_SOCKET, PID_FILE } from "./orders.ts";

/** A small young generation makes V8 free decrypted buffers soon, as in the data process. */
const NODE_FLAGS = ["--max-semi-space-size=1", "--disable-warning=ExperimentalWarning"];

/** Returns the folder that holds the switch process's sockets. */
export function switchFolder(dataDir: string): string {
  return runFolder("switch", dataDir);
}

/**
 * Starts a switch process. Resolves with the reason when it has ended. Like a guest, it outlives the daemon: their
 * systemd unit has `KillMode=process`.
 */
export function launchSwitch(folder: string, dataDir: string): Promise<string> {
  // In the bundled build, switch.js is in the same folder as this code.
  const script = import.meta.url.endsWith(".ts") ? "./switch.ts" : "./switch.js";
  const args = [...NODE_FLAGS, fileURLToPath(new URL(script, import.meta.url)), folder, dataDir];
  const { PATH, LD_LIBRARY_PATH } = process.env;
  const child = spawn(...withStandardStreamsOnly(process.execPath, args), {
    // A session of its own: neither a terminal's signals nor the end of the daemon reach it.
    detached: true,
    cwd: "/",
    stdio: ["ignore", "ignore", "pipe"],
    env: { PATH, ...(LD_LIBRARY_PATH && { LD_LIBRARY_PATH }) },
  });
  child.unref();
  let words = "";
  (child.stderr as Socket | null)?.unref().on("data", (chunk) => {
    words += chunk;
  });
  return new Promise((resolve) => {
    child.on("error", (error) => resolve(error.message));
    child.once("close", (code, signal) =>
      resolve(/^\w*Error.*/m.exec(words)?.[0] ?? `it has ended (${signal ?? code})`),
    );
  });
}

/** Ends the host's switch process, if one runs, and with it all links and their taps. */
export async function endSwitch(dataDir: string): Promise<void> {
  if (!existsSync(dataDir)) return;
  const folder = switchFolder(dataDir);
  const socket = await connectUnix(join(folder, ORDERS_SOCKET)).catch(() => undefined);
  if (socket !== undefined) {
    const closed = once(socket.resume(), "close").catch(() => undefined);
    // Killing by pid is safe: the open connection proves that the pid has not been reused.
    killSwitch(folder);
    await closed;
  }
  rmSync(folder, { recursive: true, force: true });
}

/** Kills the switch process. Call this only while connected to it, or its pid may have been reused. */
export function killSwitch(folder: string): void {
  // It has just ended by itself, or it ends because its folder is gone.
  quietly(() => process.kill(Number.parseInt(readFileSync(join(folder, PID_FILE), "latin1"), 10), "SIGKILL"));
}
