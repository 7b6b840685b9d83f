/**
 * Makes disks hang for real, in the two ways that hosts meet. Both need root, and both end with this process.
 *
 * - `HangingDisk` is like a file on a lost NFS server: reads, writes, `open`, `stat` and `close` wait.
 * - `freeze` is like a snapshot of the host's file system: only writes wait.
 */

import { type ChildProcessByStdio, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { stat, writeFile } from "node:fs/promises";
import type { Readable, Writable } from "node:stream";
import { until } from "./waiting.ts";

export const STORAGE_DAEMON = "qemu-storage-daemon";

/** Serves the file $0 at $1 by FUSE, and prints the server's pid. A line with a number stops it for that many seconds. */
const KEEPER = `
${STORAGE_DAEMON} --blockdev "driver=file,node-name=disk,locking=off,filename=$0" \\
  --export "type=fuse,id=disk,node-name=disk,mountpoint=$1,writable=on,growable=on,allow-other=$2" >&2 &
echo $!
while read -r seconds; do
  [ -n "$seconds" ] || continue
  kill -STOP $!; read -r -t "$seconds"; kill -CONT $!
done
umount --lazy "$1"; kill -KILL $!; wait 2>/dev/null`;

type Keeper = ChildProcessByStdio<Writable, Readable, null>;

export class HangingDisk {
  readonly path: string;
  readonly #keeper: Keeper;
  readonly #serverPid: number;

  private constructor(path: string, keeper: Keeper, serverPid: number) {
    this.path = path;
    this.#keeper = keeper;
    this.#serverPid = serverPid;
  }

  /**
   * Shows the contents of the file `image` at `path`, which is created if it is missing. `isPrivate`: processes with
   * another user or group get an error at once. `seenBy`: the process in whose mount namespace the disk appears.
   */
  static async mount(
    image: string,
    path: string,
    { isPrivate = false, seenBy = process.pid } = {},
  ): Promise<HangingDisk> {
    await writeFile(path, "", { flag: "a" });
    const { dev } = await stat(path);
    const within = seenBy === process.pid ? [] : ["nsenter", `--target=${seenBy}`, "--mount"];
    const keeper = startKeeper(KEEPER, [image, path, isPrivate ? "off" : "on"], within);
    const seen = within.length === 0 ? path : `/proc/${seenBy}/root${path}`;
    const [pid] = await once(keeper.stdout, "data");
    await until(`${path} is mounted`, async () => (await stat(seen)).dev !== dev || undefined);
    return new HangingDisk(path, keeper, Number(String(pid)));
  }

  get isHanging(): boolean {
    return /\) T /.test(readFileSync(`/proc/${this.#serverPid}/stat`, "latin1"));
  }

  /** Lets the disk hang until `resume`. After `secondsMax` it goes on by itself, because the caller may be blocked. */
  async hang({ secondsMax = 60 } = {}): Promise<void> {
    this.#keeper.stdin.write(`${secondsMax}\n`);
    await until(`${this.path} hangs`, async () => this.isHanging || undefined);
  }

  async resume(): Promise<void> {
    this.#keeper.stdin.write("\n");
    await until(`${this.path} answers`, async () => !this.isHanging || undefined);
  }

  /** Unmounts the disk. A process that still has it open gets errors. */
  remove(): Promise<void> {
    return endKeeper(this.#keeper);
  }
}

/**
 * Gives this process and its later children a group of their own. Daemons look at all files that are open on the machine,
 * so this keeps a private `HangingDisk` from holding up those of other tests.
 */
export function takeOwnGroup(): void {
  process.setgid!(40_000 + (process.pid % 20_000));
}

/** Freezes the file system that is mounted at `path`. It thaws when the returned function is called. */
export async function freeze(path: string): Promise<() => Promise<void>> {
  const keeper = startKeeper('fsfreeze -f "$0"; echo $?; read -r; fsfreeze -u "$0"', [path]);
  const [status] = await once(keeper.stdout, "data");
  if (Number(String(status)) === 0) return () => endKeeper(keeper);
  await endKeeper(keeper);
  throw new Error(`${path} cannot be frozen`);
}

/** Starts a script that cleans up when its input ends. Detached, so that Ctrl-C does not kill it first. */
function startKeeper(script: string, args: readonly string[], within: readonly string[] = []): Keeper {
  const [program = "", ...words] = [...within, "bash", "-c", script, ...args];
  return spawn(program, words, { stdio: ["pipe", "pipe", "inherit"], detached: true });
}

async function endKeeper(keeper: Keeper): Promise<void> {
  if (keeper.exitCode !== null) return;
  const ended = once(keeper, "exit");
  keeper.stdin.end();
  await ended;
}
