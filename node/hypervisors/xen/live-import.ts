/**
 * Takes over a guest that xl runs, without a reboot. Xen's back end keeps the device that it has opened, so the guest
 * migrates to its own host: from xl's domain (the original) to one of ours (the copy), whose devices lie above the same
 * disks. No block is copied. The copy has another UUID, so nothing that ends it can end the original.
 *
 *   note ─▶ memory copied, original suspended ─▶ record stored ─▶ original renamed ─▶ copy runs ─▶ original ended
 *   └───────────────── undone after a crash ───┘ └──────────────── finished after a crash ─────────────────────┘
 */

import { mkdir } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { namesIn } from "../../../storage/files/missing.ts";
import { NodeError } from "../../errors/errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import { formatSize } from "../../system/sizes.ts";
import { DomainFolder } from "../domain-folder.ts";
import { badStream, HypervisorError, processFailed } from "../errors.ts";
import type { DomainSpec, Hypervisor, IncomingMemory, LiveImport } from "../hypervisor.ts";
import { BackEndDisks } from "./back-end-disks.ts";
import { parseXenConfig } from "./config.ts";
import { hasQdisks } from "./known-disks.ts";
import { neededXenBytes } from "./needed-memory.ts";
import { XenOutgoingMemory } from "./outgoing-memory.ts";
import { asOurs, mismatchOf, parseRunningConfig } from "./running-config.ts";
import type { Xl } from "./xl.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";
import { isOrdinaryGuest, SHUTDOWN, type XenDomain } from "./xl-list.ts";
import { XlMigrate } from "./xl-migrate.ts";
import { signalMonitor } from "./xl-monitor.ts";

/** xl's own mark for a domain that must never run again. */
const AWAY_SUFFIX = "--migratedaway";

/** By the id of the new VM: its original. */
const Notes = z.record(z.string(), z.object({ domid: z.int(), uuid: z.string() }));

type Pair = { original: XenDomain | undefined; copy: XenDomain | undefined };

export type LiveImportDeps = {
  xl: Xl;
  /** The command `xl`. */
  command: string;
  runDir: string;
  copies: Pick<Hypervisor, "resume" | "destroy">;
  /** Like `migrateIn`. `translate` changes the configuration at the head of the stream, and xl gets `arriving`. */
  receive(
    spec: DomainSpec,
    translate: (config: string) => string,
    arriving: DomainSpec,
  ): Promise<IncomingMemory>;
  /** Throws if this host could not boot the VM. */
  checkBoot(spec: DomainSpec): Promise<unknown>;
  resumeSuspended(domid: number): Promise<void>;
  /** `/sys`, except in tests. */
  sysfs?: string;
  /** Set in tests, so that they find no monitor of a real guest. */
  logFolder?: string;
};

export class XenLiveImport implements LiveImport {
  readonly #deps: LiveImportDeps;
  readonly #notes: JsonFile<z.infer<typeof Notes>>;

  constructor(deps: LiveImportDeps) {
    this.#deps = deps;
    this.#notes = new JsonFile(join(deps.runDir, "xl-imports.json"), { schema: Notes, empty: {} });
  }

  async listVms(): Promise<XenDomain[]> {
    const { xl, runDir } = this.#deps;
    // A test boot has a folder, and so has a VM that is arriving.
    const ours = new Set(await namesIn(runDir));
    return (await xl.list()).filter((guest) => isOrdinaryGuest(guest) && !ours.has(guest.uuid));
  }

  unfinished(): string[] {
    return Object.keys(this.#notes.read());
  }

  async copy(spec: DomainSpec, guest: string): Promise<void> {
    await this.#deps.checkBoot(spec);
    const domains = await this.#deps.xl.list();
    const original = domains.find(({ name }) => name === guest);
    if (original === undefined)
      throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: guest });
    const { domid, uuid } = original;
    try {
      if (guest !== spec.name && domains.some(({ name }) => name === spec.name))
        throw new Error(`xl runs another VM with the name ${spec.name}`);
      const twin = domains.find((each) => each !== original && each.uuid === uuid && !each.isDying);
      if (twin !== undefined && parseXenConfig(spec.config).uuid === uuid)
        throw new Error(`${twin.name} has the same UUID (take uuid out of the file)`);
      const obstacle = await this.#obstacleOf(original, spec);
      if (obstacle !== undefined) throw new Error(obstacle);
      await mkdir(this.#deps.runDir, { recursive: true });
      await this.#notes.change((notes) => {
        if (Object.values(notes).some((note) => note.domid === domid))
          throw new Error("another `sojourn create` is taking it over");
        return { ...notes, [spec.id]: { domid, uuid } };
      });
      // The monitor of Xen 4.17 ends when it sees its guest suspended, and xl cannot start another. A monitor that
      // was stopped meanwhile sees only the state that the domain has when it continues.
      signalMonitor(domid, "SIGSTOP", this.#deps.logFolder);
      await this.#migrate(domid, spec);
    } catch (cause) {
      const detail = cause instanceof HypervisorError ? cause.detail : {};
      const reason = "reason" in detail ? String(detail.reason) : messageOf(cause);
      throw new NodeError("XL_RUNNING", { name: guest, reason }, { cause });
    }
  }

  async canFinish(id: string): Promise<boolean> {
    return mayFinish(await this.#domainsOf(id));
  }

  async finish(id: string): Promise<void> {
    const { xl, copies } = this.#deps;
    const { original, copy } = await this.#domainsOf(id);
    if (!mayFinish({ original, copy })) throw processFailed("another program has resumed or ended the guest");
    if (original !== undefined && !original.name.endsWith(AWAY_SUFFIX))
      await xl.rename(original.domid, `${original.name}${AWAY_SUFFIX}`, { isUrgent: true });
    if (copy?.name.endsWith(INCOMING_SUFFIX)) await copies.resume(id);
    if (original !== undefined) await xl.destroy(original.domid);
    this.#continueMonitor(id);
    if (copy !== undefined) await this.#takeOverReboot(copy);
    await this.#forget(id);
  }

  async undo(id: string): Promise<void> {
    if (!this.unfinished().includes(id)) return;
    const { original } = await this.#domainsOf(id);
    // A renamed original is outdated: its copy may have written to the disks.
    if (original !== undefined && isSuspended(original) && !original.name.endsWith(AWAY_SUFFIX))
      await this.#deps.resumeSuspended(original.domid);
    this.#continueMonitor(id);
    await this.#deps.copies.destroy(id);
    await this.#forget(id);
  }

  async #obstacleOf(
    { domid, isPaused, isShutdown }: XenDomain,
    spec: DomainSpec,
  ): Promise<string | undefined> {
    const { xl, sysfs } = this.#deps;
    if (isPaused || isShutdown) return "it is paused or has stopped";
    const running = parseRunningConfig(await xl.configOf(domid));
    if (running.c_info.type === "pv") await xl.refusePv();
    const mismatch = mismatchOf(running, spec);
    if (mismatch !== undefined) return mismatch;
    if (hasQdisks(spec)) return "its disks are qdisks, which two QEMUs cannot share";
    const disks = new BackEndDisks(domid, sysfs);
    const unused = spec.vbds.find(({ path }) => !disks.has(path!));
    if (unused !== undefined) return `${unused.path} was replaced since the guest's boot, or is a qdisk`;
    const neededBytes = neededXenBytes(spec, running.b_info.target_memkb * 1024);
    const freeBytes = (await xl.freeMemoryBytes()) ?? Infinity;
    if (freeBytes >= neededBytes) return undefined;
    return `that needs ${formatSize(neededBytes)} of free memory for a moment, and Xen has ${formatSize(freeBytes)}`;
  }

  /** Pipes the original's memory into the copy. */
  async #migrate(domid: number, spec: DomainSpec): Promise<void> {
    const { command, runDir, sysfs } = this.#deps;
    const folder = new DomainFolder({ runDir, id: spec.id });
    const translate = (text: string): string => {
      const running = parseRunningConfig(text);
      const mismatch = mismatchOf(running, spec);
      if (mismatch !== undefined) throw badStream(mismatch);
      return asOurs(running, spec);
    };
    // The UUID in the settings is the original's.
    const config = JSON.stringify({ ...parseXenConfig(spec.config), uuid: undefined });
    const incoming = await this.#deps.receive(spec, translate, { ...spec, config });
    let outgoing: XenOutgoingMemory | undefined;
    try {
      outgoing = await XenOutgoingMemory.begin({
        memoryBytes: spec.memoryBytes,
        begin: () => XlMigrate.begin({ xl: command, domid, logPath: folder.logPath }),
        // `undo` resumes the original.
        resume: async () => {},
        settled: async () =>
          void (await new BackEndDisks(domid, sysfs).settle(spec.vbds.map(({ path }) => path!))),
        whole: () => {},
        lastWords: (from) => folder.lastWords(from),
      });
      await Promise.race([untilLoaded(outgoing, incoming), pipe(outgoing, incoming)]);
    } catch (error) {
      await incoming.discard();
      throw error;
    } finally {
      await outgoing?.cancel();
    }
  }

  async #domainsOf(id: string): Promise<Pair> {
    const note = this.#notes.read()[id];
    const domains = (await this.#deps.xl.list()).filter(({ isDying }) => !isDying);
    return {
      original: domains.find(({ domid, uuid }) => domid === note?.domid && uuid === note.uuid),
      copy: domains.find(({ uuid }) => uuid === id),
    };
  }

  /**
   * The copy's monitor would reboot it with its present UUID. Without a monitor, the daemon boots it with the UUID in
   * its settings.
   */
  async #takeOverReboot({ uuid: id, domid }: XenDomain): Promise<void> {
    const { runDir, logFolder } = this.#deps;
    const file = await new DomainFolder({ runDir, id }).domain();
    if (file !== undefined && parseXenConfig(file.spec.config).uuid !== undefined)
      signalMonitor(domid, "SIGKILL", logFolder);
  }

  /** The original's monitor goes on if the original runs, and otherwise ends. */
  #continueMonitor(id: string): void {
    const note = this.#notes.read()[id];
    if (note !== undefined) signalMonitor(note.domid, "SIGCONT", this.#deps.logFolder);
  }

  #forget(id: string): Promise<void> {
    return this.#notes.change(({ [id]: _finished, ...others }) => others);
  }
}

function mayFinish({ original, copy }: Pair): boolean {
  // If an operator has ended the original, the VM may have booted since, and the copy's memory is outdated.
  if (original === undefined) return !(copy?.isPaused && copy.name.endsWith(INCOMING_SUFFIX));
  return isSuspended(original) && (copy !== undefined || original.name.endsWith(AWAY_SUFFIX));
}

function isSuspended({ isShutdown, reason }: XenDomain): boolean {
  return isShutdown && reason === SHUTDOWN.suspend;
}

async function untilLoaded(outgoing: XenOutgoingMemory, incoming: IncomingMemory): Promise<void> {
  await outgoing.freeze();
  await incoming.loaded(await outgoing.ended());
}

/** Ends only with an error, or after `cancel`. */
async function pipe(outgoing: XenOutgoingMemory, incoming: IncomingMemory): Promise<void> {
  for await (const data of outgoing.stream) await incoming.write(data);
}
