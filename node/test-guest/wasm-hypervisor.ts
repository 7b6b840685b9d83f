/**
 * The `wasm` hypervisor: runs each VM's WebAssembly guest in a process of its own. Needs neither root nor installed
 * packages. Every call finds the VM through its folder.
 */

import { setTimeout as pause } from "node:timers/promises";
import { mergedSettings, settingsText } from "../hypervisors/changed-settings.ts";
import { DomainFolder, isAlive, lifeOf } from "../hypervisors/domain-folder.ts";
import { badSpec, HypervisorError } from "../hypervisors/errors.ts";
import type {
  ChangedSettings,
  CpuCap,
  DomainSpec,
  DomainStatus,
  Hypervisor,
  IncomingMemory,
  Manager,
  OutgoingMemory,
  SelfCheck,
  SettingsChange,
  VbdAttachment,
  VerifyResult,
} from "../hypervisors/hypervisor.ts";
import { KnownEnds } from "../hypervisors/known-ends.ts";
import { killQuietly } from "../system/process-start.ts";
import { checkMemoryBytes, parseGuestConfig } from "./config.ts";
import { ControlConnection, type Json } from "./control-socket.ts";
import { type Launched, launchGuest } from "./guest-launch.ts";
import { WasmIncomingMemory } from "./incoming-memory.ts";
import { VBDS_MAX } from "./layout.ts";
import { WasmOutgoingMemory } from "./outgoing-memory.ts";

const MEASURE_MS = 300;
/** A step takes about this long at most, and is never interrupted. */
const STEP_MS = 0.25;

export type WasmHypervisorOptions = {
  /** The folder that holds one folder per VM. */
  runDir: string;
  /** The host's limit, `wasm.memoryMaxBytes`. Without it, the limit is what wasm32 can address. */
  memoryMaxBytes?: number;
  log?: { info(message: string, fields?: Record<string, unknown>): void };
  /** Called when the process of a guest that this object started has ended. `status` then tells how. */
  onEnd?(domain: string): void;
};

/** A process that does not answer `destroy` within this time is killed from outside. */
const DESTROY_ANSWER_MS = 1000;

export class WasmHypervisor implements Hypervisor, SelfCheck {
  readonly kind = "wasm";
  readonly movesPaused = true;
  readonly tellsEnds = false;
  readonly selfCheck: SelfCheck = this;
  readonly compatibility = undefined;
  readonly adoption = undefined;
  readonly liveImport = undefined;
  readonly volumes = undefined;
  readonly manager: Manager | undefined = undefined;
  readonly files = undefined;
  readonly measureMemory = undefined;
  readonly cpuCap = wasmCpuCap((id, request) => this.#request(id, request));
  readonly release = undefined;
  readonly freeMemoryBytes = undefined;
  readonly rename = undefined;
  readonly newSettings = (config: string): string => config;
  readonly takesQcow2 = (): boolean => false;
  readonly changeSettings = changedGuestSettings;
  readonly #runDir: string;
  readonly #memoryMaxBytes: number;
  readonly #log: WasmHypervisorOptions["log"];
  readonly #onEnd: (domain: string) => void;
  readonly #ends = new KnownEnds();

  constructor({ runDir, memoryMaxBytes, log, onEnd = () => {} }: WasmHypervisorOptions) {
    this.#runDir = runDir;
    this.#memoryMaxBytes = memoryMaxBytes ?? Number.POSITIVE_INFINITY;
    this.#log = log;
    this.#onEnd = onEnd;
  }

  async start(spec: DomainSpec): Promise<void> {
    await this.#launch(spec, "boot");
  }

  check({ memoryBytes, config }: Pick<DomainSpec, "memoryBytes" | "config">): void {
    checkMemoryBytes(memoryBytes);
    if (memoryBytes > this.#memoryMaxBytes) {
      const limit = `${this.#memoryMaxBytes} bytes, this host's wasm.memoryMaxBytes`;
      throw badSpec("memoryBytes", `${memoryBytes} is more than ${limit}`);
    }
    parseGuestConfig(config);
  }

  /** The guest connects to its disks when it resumes, so there is nothing to prepare. */
  async makeReady(): Promise<void> {}

  sparing(config: string, vbds: readonly string[]): string {
    const { imageVbds } = parseGuestConfig(config);
    const settings = config.trim() === "" ? {} : (JSON.parse(config) as object);
    return JSON.stringify({ ...settings, imageVbds: [...new Set([...imageVbds, ...vbds])] });
  }

  async status(id: string): Promise<DomainStatus> {
    const folder = this.#folder(id);
    const ended = this.#ends.of(folder);
    if (ended !== undefined) return ended;
    const control = await this.#connect(folder);
    if (control) {
      try {
        const { state, detail } = (await control.request({ op: "status" })) as DomainStatus & Json;
        return detail === undefined ? { state } : { state, detail };
      } catch {
        // The process ended during the query: the files that it left tell its state.
      } finally {
        control.close();
      }
    }
    return this.#stateOfDead(folder);
  }

  async suspend(id: string): Promise<void> {
    await this.#request(id, { op: "suspend" });
  }

  async resume(id: string): Promise<void> {
    await this.#request(id, { op: "resume" });
  }

  async resizeVbds(id: string, vbds: readonly VbdAttachment[]): Promise<void> {
    await this.#request(id, { op: "resize", sizesBytes: vbds.map(({ sizeBytes }) => sizeBytes) });
  }

  async shutdown(id: string): Promise<void> {
    await this.#request(id, { op: "shutdown" });
    await this.#folder(id).awaitDeath();
  }

  async destroy(id: string): Promise<void> {
    const folder = this.#folder(id);
    await this.#kill(folder);
    await folder.remove();
  }

  async isPaused(id: string): Promise<boolean> {
    return (await this.#request(id, { op: "status" })).isPaused === true;
  }

  async migrateOut(id: string): Promise<OutgoingMemory> {
    const control = await this.#connect(this.#folder(id));
    if (!control) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    return WasmOutgoingMemory.begin(control);
  }

  async migrateIn(spec: DomainSpec): Promise<IncomingMemory> {
    const { pid, streamPath } = await this.#launch(spec, "incoming");
    const folder = this.#folder(spec.id);
    const control = await this.#connect(folder);
    if (!control || streamPath === undefined) {
      throw new HypervisorError({
        code: "HYPERVISOR_PROCESS_FAILED",
        reason: "the test guest exited right after its start",
      });
    }
    return WasmIncomingMemory.begin({
      control,
      streamPath,
      isAlive: lifeOf(pid),
      discard: async () => {
        // A later attempt may use the same id, so end only the process that this attempt started.
        if ((await folder.process())?.pid === pid) await this.destroy(spec.id);
      },
    });
  }

  async inspect(id: string): Promise<Record<string, unknown>> {
    const { figures } = await this.#request(id, { op: "inspect" });
    return figures as Record<string, unknown>;
  }

  /** Lets the guest read back everything that it ever wrote, and check its memory. Its workload pauses meanwhile. */
  async verify(id: string): Promise<VerifyResult> {
    const { result } = await this.#request(id, { op: "verify" });
    return result as VerifyResult;
  }

  async #launch(spec: DomainSpec, mode: "boot" | "incoming"): Promise<Launched> {
    this.check(spec);
    const folder = this.#folder(spec.id);
    const earlier = await folder.process();
    if (earlier && isAlive(earlier)) {
      throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: spec.id });
    }
    await folder.create(spec.id, { mode, spec });
    const launched = await launchGuest(folder, {
      onExit: (exit) => {
        this.#log?.info("guest process ended", { domain: spec.id, ...exit });
        this.#onEnd(spec.id);
      },
    });
    this.#log?.info("guest process started", { domain: spec.id, pid: launched.pid, mode });
    return launched;
  }

  async #request(id: string, request: Json): Promise<Json> {
    const control = await this.#connect(this.#folder(id));
    if (!control) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    try {
      return await control.request(request);
    } finally {
      control.close();
    }
  }

  async #connect(folder: DomainFolder): Promise<ControlConnection | undefined> {
    try {
      return await ControlConnection.connect(folder.controlPath);
    } catch {
      return undefined;
    }
  }

  async #stateOfDead(folder: DomainFolder): Promise<DomainStatus> {
    const exit = await this.#ends.read(folder);
    if (exit !== undefined) return exit;
    const file = await folder.process();
    if (!file) return { state: "shutoff" };
    const isSilent = isAlive(file);
    const what = isSilent ? "does not answer" : "exited without giving a reason";
    return { state: "crashed", detail: `guest process ${file.pid} ${what}`, ...(isSilent && { isSilent }) };
  }

  async #kill(folder: DomainFolder): Promise<void> {
    const control = await this.#connect(folder);
    if (control) {
      control.request({ op: "destroy" }).catch(() => {});
      const timeout = AbortSignal.timeout(DESTROY_ANSWER_MS);
      await Promise.race([control.closed, aborted(timeout)]);
      control.close();
    }
    const file = await folder.process();
    if (!file || !isAlive(file)) return;
    killQuietly(file.pid);
    await folder.awaitDeath();
  }

  #folder(id: string): DomainFolder {
    return new DomainFolder({ runDir: this.#runDir, id });
  }
}

function aborted(signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => signal.addEventListener("abort", () => resolve(), { once: true }));
}

/** See `Hypervisor.changeSettings`. */
export function changedGuestSettings(spec: DomainSpec, change: SettingsChange): ChangedSettings {
  const { cpus, nics, removedNics, formerVbds } = change;
  if (cpus !== undefined && cpus !== 1) throw badSpec("cpus", "the test guest has one processor");
  if (nics.length + removedNics.length > 0) throw badSpec("nics", "the test guest has no network cards");
  if (spec.vbds.length > VBDS_MAX) throw badSpec("vbds", `the test guest can have at most ${VBDS_MAX} disks`);
  checkMemoryBytes(spec.memoryBytes);
  const settings = mergedSettings(spec.config, change);
  const { imageVbds } = parseGuestConfig(JSON.stringify(settings));
  if (imageVbds.length > 0) {
    const kept = spec.vbds.filter(({ name }, index) => imageVbds.includes(formerVbds[index] ?? name));
    settings.imageVbds = kept.map(({ name }) => name);
  }
  return { config: settingsText(settings, spec.config), notes: [] };
}

/** Slows a wasm guest by pausing between its steps. Its process lifts the cap when the memory stream ends. */
function wasmCpuCap(request: (id: string, request: Json) => Promise<Json>): CpuCap {
  const capped = new Set<string>();
  const steppedMs = async (id: string): Promise<number> => {
    const reply = await request(id, { op: "cpu-time" }).catch((cause: unknown) => {
      throw new Error("its process does not answer", { cause });
    });
    return Number(reply.steppedMs);
  };
  return {
    async usedCores(id) {
      const [beforeMs, sinceMs] = [await steppedMs(id), performance.now()];
      await pause(MEASURE_MS);
      return ((await steppedMs(id)) - beforeMs) / (performance.now() - sinceMs);
    },
    async set(id, { cores, gapMsMax }) {
      const wish = { cores: Math.max(cores, STEP_MS / gapMsMax), gapMsMax };
      capped.add(id);
      await request(id, { op: "cap", wish });
      return wish.cores;
    },
    async lift(id) {
      // Ignore the error: the process has ended, and its cap with it.
      if (capped.delete(id)) await request(id, { op: "cap" }).catch(() => undefined);
    },
  };
}
