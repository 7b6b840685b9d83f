/** Starts the host's fencing process (`sojourn-fuse`), and says where it keeps its socket and its deadlines. */

import { once } from "node:events";
import { fileURLToPath } from "node:url";
import { messageOf } from "../../../protocol/errors.ts";
import { startChild } from "../../system/child-process.ts";
import { isService } from "../../system/own-unit.ts";
import { adminPath, runProgram, SLOW_MS } from "../../system/run.ts";
import { runFolder } from "../../system/run-folder.ts";

export const FUSE_UNIT = "sojourn-fuse.service";

/** Turns off V8's helper threads: the fencing process would wait for them, and they have no real-time priority. */
const NODE_FLAGS = ["--single-threaded", "--max-semi-space-size=1", "--disable-warning=ExperimentalWarning"];

/**
 * The fencing process's systemd unit exists only while the fencing process runs. It is separate from the daemon's unit,
 * so neither a restart of the daemon nor an update of the package touches it.
 */
const UNIT_PROPERTIES = [
  "Description=Sojourn: ends guests whose lease is over",
  "Restart=on-failure",
  "RestartSec=100ms",
  "StartLimitIntervalSec=0",
  // At a shutdown, stop the fencing process after the daemon, and give it more time than the longest lease lasts.
  "Before=sojourn.service",
  "TimeoutStopSec=180",
  "RefuseManualStop=yes",
  // Keep the fencing process out of swap: it cannot lock all of its memory itself.
  "MemorySwapMax=0",
];

/**
 * Returns the fencing process's folder for the host with this data folder. It is on a tmpfs, so lease renewals need no
 * disk.
 */
export function fencingFolder(dataDir: string): string {
  return runFolder("fuse", dataDir);
}

/**
 * Starts a fencing process. Resolves when `systemd-run` or the child process has ended, with the reason if it has
 * failed.
 */
export function launchFuse(folder: string, dataDir: string): Promise<string | undefined> {
  // In the bundled build, fuse.js is in the same folder as this code.
  const script = import.meta.url.endsWith(".ts") ? "../../fencing/fuse.ts" : "./fuse.js";
  const args = [...NODE_FLAGS, fileURLToPath(new URL(script, import.meta.url)), folder, dataDir];
  return isService() ? asUnit(args) : asChild(args);
}

function asUnit(args: readonly string[]): Promise<string | undefined> {
  const options = [
    ...["--quiet", "--collect", `--unit=${FUSE_UNIT}`, `--setenv=PATH=${adminPath()}`],
    ...UNIT_PROPERTIES.map((property) => `--property=${property}`),
  ];
  const words = [...options, process.execPath, ...args];
  return runProgram("systemd-run", words, { timeoutMs: SLOW_MS }).then(() => undefined, messageOf);
}

async function asChild(args: readonly string[]): Promise<string | undefined> {
  const { LD_LIBRARY_PATH } = process.env;
  const child = await startChild(process.execPath, args, {
    // Detach the process, so that it survives terminal signals and the daemon's exit.
    detached: true,
    cwd: "/",
    stdio: ["ignore", "ignore", "pipe"],
    env: { PATH: adminPath(), ...(LD_LIBRARY_PATH && { LD_LIBRARY_PATH }) },
  }).catch(messageOf);
  if (typeof child === "string") return child;
  child.unref();
  let words = "";
  child.stderr!.unref().on("data", (chunk) => {
    words += chunk;
  });
  const [code] = await once(child, "close");
  return code ? /^\w*Error.*/m.exec(words)?.[0] : undefined;
}
