/**
 * Runs a test boot on Xen (`sojourn try`). The normal adapter runs the guest under a separate id and name. This file
 * adds the console output as text, and an isolated bridge.
 */

import { existsSync } from "node:fs";
import { readdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { runProgram, SLOW_MS } from "../../system/run.ts";
import { DomainFolder } from "../domain-folder.ts";
import type { DomainSpec, DomainStatus, TrialGuest } from "../hypervisor.ts";
import { parseXenConfig } from "./config.ts";
import { PtyConsole } from "./pty-console.ts";

/** This bridge stays down, so it forwards no frames, neither to dom0 nor between test boots. */
export const NO_NETWORK = "sojourn-none";
/** Each query of the guest's state starts an `xl`, so an answer is used for this long. */
const STATUS_FOR_MS = 3_000;
const LOG_FOLDERS = ["/var/log/xen", "/var/log/xen/console"];

/** Returns the guest's name in Xen, which has 64 characters at most. */
export function xenTrialName(domain: string, guest: string): string {
  return `${domain.slice(0, 48)}-trial-${guest.slice(0, 8)}`;
}

export type XenTrialDeps = { adapter: TrialGuest; runDir: string; name: string; onText(text: string): void };

export class XenTrialGuest implements TrialGuest {
  readonly #deps: XenTrialDeps;
  readonly #console: PtyConsole;
  #known: { status: DomainStatus; atMs: number } | undefined;

  constructor(deps: XenTrialDeps) {
    this.#deps = deps;
    this.#console = new PtyConsole(deps.onText);
  }

  async start(spec: DomainSpec): Promise<void> {
    const { adapter, name } = this.#deps;
    if (parseXenConfig(spec.config).vifs.some(({ bridge }) => bridge === NO_NETWORK)) await makeDeadBridge();
    await adapter.start({ ...spec, name });
    await this.#console.listen(this.#socketOf(spec.id));
    await this.#follow(spec.id);
  }

  async status(id: string): Promise<DomainStatus> {
    if (this.#known !== undefined && performance.now() - this.#known.atMs < STATUS_FOR_MS)
      return this.#known.status;
    const status = await this.#deps.adapter.status(id);
    // A guest that reboots gets a new Xen domain, with a new console.
    if (status.state === "running" && !this.#console.isOpen) await this.#follow(id);
    this.#known = { status, atMs: performance.now() };
    return status;
  }

  async inspect(id: string): Promise<Record<string, unknown>> {
    return { consolePath: this.#socketOf(id) };
  }

  async destroy(id: string): Promise<void> {
    this.#console.close();
    await this.#deps.adapter.destroy(id);
    await removeLogs(this.#deps.name);
  }

  /** Opens the console that `xl console` would show. If there is none at the moment, the next `status` tries again. */
  async #follow(id: string): Promise<void> {
    const { domid } = await this.#deps.adapter.inspect(id).catch(() => ({ domid: undefined }));
    if (domid === undefined) return;
    for (const key of ["serial/0/tty", "console/tty"]) {
      const path = await output("xenstore-read", [`/local/domain/${domid}/${key}`]).catch(() => "");
      if (path !== "") return this.#console.open(path);
    }
  }

  #socketOf(id: string): string {
    return new DomainFolder({ runDir: this.#deps.runDir, id }).serialPath;
  }
}

async function makeDeadBridge(): Promise<void> {
  await output("ip", ["link", "add", NO_NETWORK, "type", "bridge"]).catch((error: unknown) => {
    if (!existsSync(`/sys/class/net/${NO_NETWORK}`)) throw error;
  });
  await output("ip", ["link", "set", NO_NETWORK, "down"]);
}

/** Deletes the guest's Xen logs. They are kept by name, and each test boot has a new name. */
export async function removeLogs(name: string): Promise<void> {
  for (const folder of LOG_FOLDERS) {
    // A log that stays does no harm.
    for (const file of await readdir(folder).catch(() => []))
      if (file.includes(`-${name}.log`)) await rm(join(folder, file), { force: true });
  }
}

async function output(command: string, args: readonly string[]): Promise<string> {
  return (await runProgram(command, args, { timeoutMs: SLOW_MS, env: {} })).trim();
}
