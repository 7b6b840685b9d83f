/** Starts a guest process that outlives the daemon, and waits until it reports that it is ready. */

import { open, readFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import type { Readable } from "node:stream";
import { fileURLToPath } from "node:url";
import type { DomainFolder } from "../hypervisors/domain-folder.ts";
import { HypervisorError, type HypervisorErrorDetail } from "../hypervisors/errors.ts";
import { type Child, startChild } from "../system/child-process.ts";

export type Launched = { pid: number; streamPath?: string };

const READY_FD = 3;
const LOG_TAIL_CHARS = 600;

export type GuestExit = { code: number | null; signal: string | null };

/**
 * Starts the process of the guest whose folder is `folder`. `onExit` is called when the process ends, if the daemon
 * still runs then.
 */
export async function launchGuest(
  folder: DomainFolder,
  { onExit }: { onExit: (exit: GuestExit) => void },
): Promise<Launched> {
  const log = await open(folder.logPath, "a");
  // Run the same kind of file as this one: TypeScript in a checkout, JavaScript in a build.
  const extension = import.meta.url.endsWith(".ts") ? "ts" : "js";
  const script = fileURLToPath(new URL(`./guest-process.${extension}`, import.meta.url));
  let child: Child;
  try {
    child = await startChild(process.execPath, [script, folder.path], {
      // Run the guest in a session of its own, so that neither a terminal's signals nor the end of the daemon reach
      // it.
      detached: true,
      cwd: "/",
      stdio: ["ignore", log.fd, log.fd, "pipe"],
      env: environment(folder),
    });
    child.once("exit", (code, signal) => onExit({ code, signal }));
    child.unref();
  } finally {
    await log.close();
  }
  const line = await readAll(child.stdio[READY_FD] as Readable);
  if (line === "") {
    // An unreadable log must not hide that the guest did not start.
    const tail = (await readFile(folder.logPath, "utf8").catch(() => "")).slice(-LOG_TAIL_CHARS);
    throw new HypervisorError({
      code: "HYPERVISOR_PROCESS_FAILED",
      reason: `the test guest did not start: ${tail}`,
    });
  }
  const answer = JSON.parse(line) as Launched & { ok: boolean; error?: HypervisorErrorDetail };
  if (!answer.ok) throw new HypervisorError(answer.error!);
  return answer;
}

/**
 * Returns the environment of a guest process: only PATH, and a folder for Node's cache of compiled code. With the
 * cache a process is ready in a third of the time.
 */
function environment(folder: DomainFolder): Record<string, string> {
  // Guest processes run the code in this cache, so other users must not be able to change it. It lies beside the VMs'
  // folders: a user who can write there could start VMs anyway.
  const cache = process.env.NODE_COMPILE_CACHE ?? join(dirname(folder.path), ".compile-cache");
  return { PATH: process.env.PATH ?? "", NODE_COMPILE_CACHE: cache };
}

async function readAll(stream: Readable): Promise<string> {
  let text = "";
  for await (const chunk of stream.setEncoding("utf8")) text += chunk;
  return text;
}
