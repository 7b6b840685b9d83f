/**
 * A program that takes the place of `xl`, on a machine without Xen. It sends a recorded stream like `xl migrate`, or
 * receives one like `xl migrate-receive`. It also records the messages that it gets.
 */

import { chmodSync, existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { BANNER, RECEIVED } from "../../../../node/hypervisors/xen/xl-handshake.ts";

const PROGRAM = `
const { spawn } = require("node:child_process");
const { appendFileSync, existsSync, readFileSync, statSync } = require("node:fs");
const folder = __dirname;
const [command, ...args] = process.argv.slice(2);
const note = (name, text) => appendFileSync(folder + "/" + name, text);
note("pids", process.pid + "\\n");
if (command === "migrate") {
  const stream = readFileSync(folder + "/stream");
  // Node gives a child a socket as its input, but xl gives it a pipe.
  const input = existsSync(folder + "/no-pipe") ? "" : "exec 5<&0; exec < <(exec cat <&5 3>&-);";
  const child = spawn("bash", ["--norc", "-c", input + 'exec sh -c "$0"', args.at(-1)], { stdio: ["pipe", "pipe", "inherit", 3] });
  child.stdout.on("data", (data) => {
    note("said", data);
    // Do not close the pipe at the end of the stream, because xl waits for an answer.
    if (readFileSync(folder + "/said", "latin1").endsWith(${JSON.stringify(BANNER)})) child.stdin.write(stream);
  });
  child.stdin.on("error", () => {});
  child.on("exit", () => process.exit(1));
} else if (command === "migrate-receive") {
  process.stdout.write(${JSON.stringify(BANNER)});
  let taken = 0;
  process.stdin.on("data", (data) => {
    note("taken", data);
    taken += data.length;
    if (taken === statSync(folder + "/stream").size) process.stdout.write(${JSON.stringify(RECEIVED)});
  });
  process.stdin.on("end", () => {
    note("tidied", "yes");
    process.exit(1);
  });
}
`;

export class StandInXl {
  readonly folder = mkdtempSync(join(tmpdir(), "sojourn-xl-"));
  readonly command = join(this.folder, "xl");

  /** `stream` is what `xl migrate` sends, or what `xl migrate-receive` expects. */
  constructor(stream: Buffer, { hasPipe = true } = {}) {
    if (!hasPipe) writeFileSync(join(this.folder, "no-pipe"), "");
    writeFileSync(join(this.folder, "stream"), stream);
    writeFileSync(join(this.folder, "program.cjs"), PROGRAM);
    writeFileSync(this.command, `#!/bin/sh\nexec '${process.execPath}' '${this.folder}/program.cjs' "$@"\n`);
    chmodSync(this.command, 0o755);
  }

  get logPath(): string {
    return join(this.folder, "log");
  }

  /** Returns what the program has recorded under this name; empty if nothing. */
  noted(name: "said" | "taken" | "tidied"): Buffer {
    const path = join(this.folder, name);
    return existsSync(path) ? readFileSync(path) : Buffer.alloc(0);
  }

  /** Returns the ids of the program's processes that still run. */
  running(): number[] {
    const path = join(this.folder, "pids");
    const pids = existsSync(path) ? readFileSync(path, "utf8").trim().split("\n").map(Number) : [];
    return pids.filter((pid) => existsSync(`/proc/${pid}`));
  }

  remove(): void {
    for (const pid of this.running()) process.kill(pid, "SIGKILL");
    rmSync(this.folder, { recursive: true });
  }
}
