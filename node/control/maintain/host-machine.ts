/**
 * Runs this host's `maintain` hook at most once per attempt, and reboots the host. The hook may update Sojourn itself,
 * so it runs outside the daemon's unit, and later versions must read its files (MAINTAIN.md).
 */

import { spawn } from "node:child_process";
import { existsSync, lstatSync } from "node:fs";
import { mkdir, readFile, readlink, symlink } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import type { Failure, Turn } from "../../../protocol/maintain/records.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { currentBootId } from "../../../storage/files/boot-id.ts";
import { withStandardStreamsOnly } from "../../../storage/files/inherited-descriptors.ts";
import { begun } from "../../system/child-process.ts";
import { isService } from "../../system/own-unit.ts";
import { startTimeOf } from "../../system/process-start.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { adminPath, QUICK_MS, runProgram, SLOW_MS } from "../../system/run.ts";
import { rebootInhibitors } from "./inhibitors.ts";
import type { HookState, Machine } from "./turn-work.ts";

/** The marker `started` is a symbolic link, because that is created exclusively and with its contents in one step. */
const WRAPPER = `folder=\${0%/*}
ln -sT "$$ $(cut -d' ' -f22 /proc/$$/stat) $(cat /proc/sys/kernel/random/boot_id)" "$folder/started" || exit
sync "$folder" "$folder/.." "$folder/../.." || exit
umask 022
SOJOURN_HOOK=maintain SOJOURN_REBOOT=$folder/reboot "$1" <"$folder/facts" >"$folder/output" 2>&1
echo $? >"$folder/exit.new"
sync "$folder/exit.new" && mv "$folder/exit.new" "$folder/exit" && sync "$folder"
`;

/** The marker's contents if the run was ended before the hook began. */
const FORBIDDEN = "never";
const POLL_MS = 20;

type Attempt = Pick<Turn, "attempt" | "run">;

export type HostMachineOptions = { folder: string; hooksFolder: string; hostName: string };

export class HostMachine implements Machine {
  readonly #options: HostMachineOptions;

  constructor(options: HostMachineOptions) {
    this.#options = options;
  }

  readonly bootId = currentBootId;

  hookPath(name: "maintain" | "reboot"): string {
    return join(this.#options.hooksFolder, name);
  }

  /** Also true for a broken link, because the operator meant to have this hook. */
  hasHook(name: "maintain" | "reboot" = "maintain"): boolean {
    return lstatSync(this.hookPath(name), { throwIfNoEntry: false }) !== undefined;
  }

  /** A daemon that was started by hand would not come back, and may share its machine with other hosts. */
  canReboot(): boolean {
    return this.hasHook("reboot") || isService();
  }

  async inhibitors(): Promise<Failure[]> {
    return isService() ? rebootInhibitors(this.#options.hostName) : [];
  }

  async reboot(): Promise<void> {
    const options = { timeoutMs: SLOW_MS, closesDescriptors: true, cwd: "/" };
    if (this.hasHook("reboot")) {
      const input = `${JSON.stringify({ hook: "reboot", host: this.#options.hostName })}\n`;
      await runProgram(this.hookPath("reboot"), [], { ...options, input, env: { SOJOURN_HOOK: "reboot" } });
    } else if (isService()) await runProgram("systemctl", ["reboot"], options);
    else throw new Error("its daemon does not run as sojourn.service");
  }

  async hookState(attempt: Attempt): Promise<HookState> {
    const folder = this.#folderOf(attempt);
    const marker = await readlink(join(folder, "started")).catch(unlessMissing);
    if (marker === undefined) return { kind: "not-begun" };
    const [pid, startTime, bootId] = marker.split(" ");
    const isSameBoot = bootId === this.bootId();
    const read = `read ${join(folder, "output")} on ${this.#options.hostName}`;
    // Look at the process first: once it has gone, its exit code is there or never will be.
    if (isSameBoot && startTimeOf(Number(pid)) === startTime) {
      const kill = isService() ? toType`systemctl kill ${unitOf(attempt)}` : toType`kill -- -${pid!}`;
      const remedy = `${read}; if the hook hangs, ${kill} there ends it`;
      return { kind: "running", wait: { says: "its maintain hook is still running", remedy } };
    }
    const code = (await readFile(join(folder, "exit"), "utf8").catch(unlessMissing))?.trim();
    if (code === "0")
      return { kind: "succeeded", wantsReboot: isSameBoot && existsSync(join(folder, "reboot")) };
    const cut = isSameBoot ? "was killed" : "was cut short by a reboot";
    const says = `its maintain hook ${code === undefined ? cut : `ended with exit code ${code}`}`;
    return { kind: "failed", failure: { says, remedy: `${read}, and remove the cause` } };
  }

  async startHook(attempt: Attempt): Promise<void> {
    const folder = this.#folderOf(attempt);
    const facts = { hook: "maintain", host: this.#options.hostName, run: attempt.run };
    await mkdir(folder, { recursive: true, mode: 0o700 });
    await replaceFile(join(folder, "facts"), `${JSON.stringify(facts)}\n`);
    await replaceFile(join(folder, "wrapper"), WRAPPER);
    const args = [join(folder, "wrapper"), this.hookPath("maintain")];
    await (isService() ? asUnit(args, attempt) : asChild(args));
    const deadline = performance.now() + QUICK_MS;
    while ((await this.hookState(attempt)).kind === "not-begun") {
      if (performance.now() > deadline)
        throw new Error(`its maintain hook did not start; is ${folder} full?`);
      await pause(POLL_MS);
    }
  }

  async forbidHook(attempt: Attempt): Promise<void> {
    await symlink(FORBIDDEN, join(this.#folderOf(attempt), "started")).catch((error: unknown) => {
      // Without the folder, no wrapper was started.
      if (errnoOf(error) !== "EEXIST") unlessMissing(error);
    });
  }

  #folderOf({ attempt }: Attempt): string {
    return join(this.#options.folder, attempt);
  }
}

function unitOf({ attempt }: Attempt): string {
  return `sojourn-maintain-${attempt}`;
}

async function asUnit(args: readonly string[], attempt: Attempt): Promise<void> {
  const options = [
    ...["--quiet", "--collect", `--unit=${unitOf(attempt)}`, `--setenv=PATH=${adminPath()}`],
    "--description=Sojourn: this host's maintain hook",
    // needrestart would restart the unit, and so kill the hook, when the hook updates a library.
    "--property=RefuseManualStop=yes",
  ];
  // systemd would expand variables in the paths.
  const words = args.map((word) => word.replaceAll("$", "$$$$"));
  await runProgram("systemd-run", [...options, "/bin/sh", ...words], {
    timeoutMs: SLOW_MS,
    closesDescriptors: true,
  });
}

async function asChild(args: readonly string[]): Promise<void> {
  const [program, words] = withStandardStreamsOnly("/bin/sh", args);
  const child = spawn(program, words, {
    detached: true,
    cwd: "/",
    stdio: "ignore",
    env: { PATH: adminPath() },
  });
  child.unref();
  await begun(child);
}

function unlessMissing(error: unknown): undefined {
  if (errnoOf(error) !== "ENOENT") throw error;
}
