/**
 * A VM's folder: everything that the code for its hypervisor needs to find the VM again.
 *
 *   <runDir>/<domain id>/
 *     domain.json   the VM's specification, and whether it was booted or received
 *     process.json  the guest process: its pid, start time and boot id, because a later process may reuse the pid
 *     exit.json     how the process ended, if it could still write this
 *     control       unix socket on which the process takes commands; each hypervisor has its own protocol
 *     serial        `qemu`: unix socket of the guest's serial console; console.log has its output
 *     agent         `qemu`: unix socket of the guest agent; the file `frozen` exists while it may have frozen the guest
 *     guest.log     the process's output
 *     *.log.1       what was cut from a log that had become long (bounded-logs.ts)
 */

import { readFileSync, writeFileSync } from "node:fs";
import { mkdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { quietly } from "../../protocol/errors.ts";
import { currentBootId } from "../../storage/files/boot-id.ts";
import { unlessMissing } from "../../storage/files/missing.ts";
import { startTimeOf } from "../system/process-start.ts";
import { badSpec, HypervisorError } from "./errors.ts";
import type { DomainSpec } from "./hypervisor.ts";

/** A killed process is gone within milliseconds; this is the interval of the checks. */
const DEATH_POLL_MS = 2;

/** A unix socket's path may have 108 bytes, on some systems 104, including the final zero. */
const SOCKET_PATH_BYTES_MAX = 103;
const LOG_TAIL_CHARS = 600;

const DomainFile = z.object({
  mode: z.enum(["boot", "incoming"]),
  spec: z.object({
    id: z.string(),
    name: z.string(),
    memoryBytes: z.number(),
    config: z.string(),
    vbds: z.array(
      z.object({
        name: z.string(),
        sizeBytes: z.number(),
        socketPath: z.string(),
        exportName: z.string(),
        path: z.string().exactOptional(),
        isQcow2: z.literal(true).exactOptional(),
      }),
    ),
  }),
});
export type DomainFile = { mode: "boot" | "incoming"; spec: DomainSpec };

const ProcessFile = z.object({
  pid: z.int().positive(),
  startTime: z.string(),
  /** Start times count from the boot, so they recur. Earlier releases do not store this. */
  bootId: z.string().exactOptional(),
  /**
   * True if the process runs in a sandbox. It cannot open files in the data folder, and gets their descriptors
   * instead.
   */
  isGuarded: z.boolean().exactOptional(),
});
export type ProcessFile = z.infer<typeof ProcessFile>;

const ExitFile = z.object({ state: z.enum(["shutoff", "crashed"]), detail: z.string().exactOptional() });
export type ExitFile = z.infer<typeof ExitFile>;

export class DomainFolder {
  readonly path: string;

  constructor({ runDir, id }: { runDir: string; id: string }) {
    // The id becomes part of a path, so it must not lead out of the folder.
    if (!/^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$/.test(id)) {
      throw badSpec("id", "the id cannot be the name of a folder");
    }
    this.path = join(runDir, id);
    if (Buffer.byteLength(this.streamPath("00000000")) > SOCKET_PATH_BYTES_MAX) {
      const reason = `${this.path} is too long for a unix socket in it`;
      throw badSpec("runDir", reason);
    }
  }

  get controlPath(): string {
    return join(this.path, "control");
  }

  /** The file with the process's id, for users and tools; Sojourn itself reads `process.json`. */
  get pidPath(): string {
    return join(this.path, "pid");
  }

  get serialPath(): string {
    return join(this.path, "serial");
  }

  /** Everything that the guest wrote to its serial console, whether or not a client was connected. */
  get consoleLogPath(): string {
    return join(this.path, "console.log");
  }

  get logPath(): string {
    return join(this.path, "guest.log");
  }

  get exitPath(): string {
    return join(this.path, "exit.json");
  }

  get #processPath(): string {
    return join(this.path, "process.json");
  }

  /**
   * The socket of one memory stream. Its name is unique, so that a client of an earlier stream cannot connect to a later
   * one.
   */
  streamPath(name: string): string {
    return join(this.path, `m-${name}`);
  }

  /** Replaces the folder with a new one. If two processes try at once, one of them gets `HYPERVISOR_DOMAIN_EXISTS`. */
  async create(id: string, file: DomainFile): Promise<void> {
    await rm(this.path, { recursive: true, force: true });
    await mkdir(join(this.path, ".."), { recursive: true });
    try {
      await mkdir(this.path);
    } catch (cause) {
      throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: id }, { cause });
    }
    await this.write(file);
  }

  /** Replaces the VM's specification, and keeps the folder's other files. */
  async write(file: DomainFile): Promise<void> {
    // The settings may contain passwords.
    await writeFile(join(this.path, "domain.json.new"), JSON.stringify(file, null, 2), { mode: 0o600 });
    await rename(join(this.path, "domain.json.new"), join(this.path, "domain.json"));
  }

  async remove(): Promise<void> {
    await rm(this.path, { recursive: true, force: true });
  }

  async removeControl(): Promise<void> {
    await rm(this.controlPath, { force: true });
  }

  async domain(): Promise<DomainFile | undefined> {
    return readJson(join(this.path, "domain.json"), DomainFile);
  }

  async process(): Promise<ProcessFile | undefined> {
    return readJson(this.#processPath, ProcessFile);
  }

  /** Resolves when the guest's process has ended, or at once if there is none. */
  async awaitDeath(): Promise<void> {
    const file = await this.process();
    while (file && isAlive(file)) await new Promise((resolve) => setTimeout(resolve, DEATH_POLL_MS));
  }

  isGuarded(): boolean {
    const file = quietly(() => ProcessFile.parse(JSON.parse(readFileSync(this.#processPath, "utf8"))));
    return file?.isGuarded === true;
  }

  /** The end of the guest process's log, for messages. */
  async logTail(): Promise<string> {
    // An unreadable log must not hide the error that is being reported.
    return (await readFile(this.logPath, "utf8").catch(() => "")).slice(-LOG_TAIL_CHARS).trim();
  }

  /**
   * Returns the log's last complete lines, joined into one, because other hosts show line breaks as `?`. `from`: the
   * offset at which this process's output begins.
   */
  async lastWords(from = 0): Promise<string> {
    // An unreadable log must not hide the error that is being reported.
    const log = (await readFile(this.logPath).catch(() => Buffer.alloc(0))).toString("utf8", from);
    const lines = log
      .slice(-LOG_TAIL_CHARS)
      .trim()
      .split(/\s*\n\s*/);
    return (log.length > LOG_TAIL_CHARS && lines.length > 1 ? lines.slice(1) : lines).join("; ");
  }

  async exit(): Promise<ExitFile | undefined> {
    return readJson(this.exitPath, ExitFile);
  }

  /** Records which process runs the VM. Called by that process, or by the one that has just started it. */
  writeProcess(pid = process.pid, { isGuarded = false } = {}): void {
    const startTime = startTimeOf(pid) ?? "";
    const bootId = quietly(currentBootId);
    const file: ProcessFile = { pid, startTime, ...(bootId && { bootId }), ...(isGuarded && { isGuarded }) };
    writeFileSync(this.#processPath, JSON.stringify(file));
  }

  /**
   * Records how the guest's process ended. Called by that process just before it exits; the folder may be gone
   * already.
   */
  writeExit(exit: ExitFile): void {
    // The VM was destroyed meanwhile, so the file is not needed.
    quietly(() => writeFileSync(this.exitPath, JSON.stringify(exit)));
  }
}

export function isAlive(file: ProcessFile): boolean {
  if (startTimeOf(file.pid) !== file.startTime) return false;
  // If the boot id cannot be read, the guest may still run.
  return file.bootId === undefined || file.bootId === (quietly(currentBootId) ?? file.bootId);
}

/** Returns a function that tells whether this process still runs. A later process with the same pid does not count. */
export function lifeOf(pid: number): () => boolean {
  const born = startTimeOf(pid);
  return () => born !== undefined && startTimeOf(pid) === born;
}

/** Returns undefined if the file is missing or damaged. Rejects if it is unreadable: its guest may still run. */
async function readJson<T>(path: string, schema: z.ZodType<T>): Promise<T | undefined> {
  const text = await readFile(path, "utf8").catch(unlessMissing);
  return text === undefined ? undefined : quietly(() => schema.parse(JSON.parse(text)));
}
