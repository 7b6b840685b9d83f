/**
 * A dry run that finds out, before anything is copied, whether this host's QEMU can run an arriving VM. A second or so
 * is enough: QEMU gets the VM's arguments, builds the machine, and is ended again. It runs no guest.
 */

import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { DomainFolder } from "../domain-folder.ts";
import { badSpec } from "../errors.ts";
import type { ArrivingDomain, DomainSpec, VbdAttachment } from "../hypervisor.ts";
import { qemuArguments } from "./command-line.ts";
import { parseQemuConfig, type QemuConfig } from "./config.ts";
import { type LaunchDeps, launchDomain } from "./launch.ts";
import { standIns } from "./stand-ins.ts";
import { refuseOldQemu } from "./version.ts";

/** After this time QEMU is killed, in case this process has died meanwhile. */
const LIFE_SECONDS = 60;
/** How long a successful dry run is cached. A host may receive many VMs, and `plan` asks often. */
const VALID_MS = 10 * 60_000;

const NOBODY: DomainSpec = { id: "", name: "trial", memoryBytes: 0, config: "", vbds: [] };
/** QEMU gets placeholders instead of the disks, as at every arrival. */
const PLACEHOLDER: VbdAttachment = { name: "", sizeBytes: 1 << 20, socketPath: "", exportName: "" };
const ANY_MAC = "52:54:00:00:00:01";
const NOWHERE = { pidPath: "", controlPath: "", serialPath: "", consoleLogPath: "" };
/** QEMU's options whose value is a file, and fields of other options that name one. */
const FILE_OPTIONS = /^--?(?:cdrom|hd[a-d]|fd[ab]|bios|pflash|dtb)$/;
const FILE_FIELD = /(?:^|,)(?:file\.)?(?:file|filename|romfile)=(\/[^,]*)|"filename"\s*:\s*"(\/[^"]*)"/;

export type TrialDeps = Pick<LaunchDeps, "host" | "qmp" | "guestSockets" | "log"> & { runDir: string };

export class Trials {
  readonly #deps: TrialDeps;
  /** The dry runs that run or have passed in the last minutes, by QEMU's arguments. A failed dry run is removed. */
  readonly #passed = new Map<string, Promise<void>>();

  constructor(deps: TrialDeps) {
    this.#deps = deps;
  }

  /** Throws HYPERVISOR_BAD_SPEC or HYPERVISOR_PROCESS_FAILED if this host or its QEMU does not take the VM. */
  async run({ memoryBytes, config: text, vbds }: ArrivingDomain): Promise<void> {
    const { host } = this.#deps;
    const config = parseQemuConfig(text);
    const spec = { ...NOBODY, memoryBytes, vbds: vbds.map(() => PLACEHOLDER) };
    const nowhere = { folder: NOWHERE, host, mode: "incoming" } as const;
    // Ignore the result: this call only checks that this host allows the settings, and has the kernel.
    qemuArguments(spec, config, nowhere);
    refuseMissingFiles(config.arguments);
    // Arguments without a stand-in might affect the host, so leave them out. Leave out the disks too, because those
    // arguments may add the bus places that the disks need.
    const args = standIns(config.arguments);
    const tried = args === undefined ? { ...spec, vbds: [] } : spec;
    const machine = { ...withoutOwnParts(config), arguments: args ?? [] };
    const key = qemuArguments(tried, machine, nowhere).join("\n");
    await (this.#passed.get(key) ?? this.#begin(key, () => this.#try(tried, machine)));
  }

  #begin(key: string, work: () => Promise<void>): Promise<void> {
    const trial = work();
    this.#passed.set(key, trial);
    const forget = (): void => void this.#passed.delete(key);
    trial.then(() => setTimeout(forget, VALID_MS).unref(), forget);
    return trial;
  }

  async #try(machine: DomainSpec, config: QemuConfig): Promise<void> {
    const { runDir, host } = this.#deps;
    const id = randomUUID();
    const spec = { ...machine, id };
    const folder = new DomainFolder({ runDir, id: `trial-${id.slice(0, 8)}` });
    const args = qemuArguments(spec, config, { folder, host, mode: "incoming" });
    await folder.create(id, { mode: "incoming", spec });
    try {
      const { lease } = await launchDomain(folder, {
        ...this.#deps,
        spec,
        config,
        args,
        mode: "incoming",
        secondsMax: LIFE_SECONDS,
        onExit: () => undefined,
      });
      try {
        await refuseOldQemu(lease.client, host.executable);
      } finally {
        await lease.client.execute("quit").catch(() => undefined);
        lease.release();
      }
    } finally {
      await folder.remove();
    }
  }
}

/**
 * Removes from the settings what QEMU would open on the host even without a guest: kernels, taps, sockets and files.
 * Keeps bridges, because only QEMU's bridge helper knows whether the host allows them. Also replaces the MAC addresses,
 * so that one dry run serves all VMs with the same machine.
 */
function withoutOwnParts({ kernel: _kernel, initrd: _initrd, nics, ...config }: QemuConfig): QemuConfig {
  return {
    ...config,
    nics: nics.map(({ backend, ...nic }) => ({
      ...nic,
      mac: ANY_MAC,
      backend: backend.type === "bridge" ? backend : { type: "user" },
    })),
  };
}

/** Throws HYPERVISOR_BAD_SPEC if the VM's own arguments name a file, such as a CD-ROM's image, that is not here. */
function refuseMissingFiles(args: readonly string[]): void {
  for (const [index, value] of args.entries()) {
    const isFile = FILE_OPTIONS.test(args[index - 1] ?? "") && value.startsWith("/");
    const [, field, json] = FILE_FIELD.exec(value) ?? [];
    const path = isFile ? value : (field ?? json);
    if (path === undefined || existsSync(path)) continue;
    const reason = `"arguments" names ${path}, which this host does not have; copy it there, or leave it out`;
    throw badSpec("config", reason);
  }
}
