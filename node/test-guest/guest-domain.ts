/**
 * The VM inside its guest process: one state, and the operations that change it.
 *
 *   boot ──▶ running ◀──resume/thaw── suspended ◀── incoming (loaded)
 *               └──suspend/freeze─────▶   │
 *               └──shutdown──▶ shutoff    └──(only `resume` or `thaw` makes it issue I/O again)
 */

import { randomBytes } from "node:crypto";
import type { DomainFile, DomainFolder } from "../hypervisors/domain-folder.ts";
import { badState } from "../hypervisors/errors.ts";
import type {
  CapWish,
  DomainSpec,
  DomainState,
  DomainStatus,
  VbdAttachment,
  VerifyResult,
} from "../hypervisors/hypervisor.ts";
import { parseGuestConfig } from "./config.ts";
import { GuestMachine } from "./guest-machine.ts";
import { guestErrors, guestFigures, verifyResult } from "./guest-report.ts";
import { type BlockClient, GuestRunner } from "./guest-runner.ts";
import { OutgoingMigration, type Round } from "./memory-outgoing.ts";
import { acceptOne, type IncomingPipe, receiveMemory, type StreamPipe } from "./memory-pipe.ts";

export type GuestDomainOptions = {
  folder: DomainFolder;
  file: DomainFile;
  connect: (vbd: VbdAttachment) => BlockClient;
  /** Called when the VM has ended in order: the process can exit. */
  onEnd: () => void;
};

type Outgoing = { migration: OutgoingMigration; pipe: StreamPipe };
export type OutgoingEvents = {
  onPass: (round: Round) => void;
  onEnded: (ended: { totalBytes: number }) => void;
};

export class GuestDomain {
  readonly #folder: DomainFolder;
  readonly #spec: DomainSpec;
  readonly #machine: GuestMachine;
  readonly #runner: GuestRunner;
  readonly #onEnd: () => void;
  #state: DomainState;
  #crash: Error | undefined;
  #incoming: IncomingPipe | undefined;
  #outgoing: Outgoing | undefined;
  /** `thaw` leaves a paused guest suspended. */
  #isPaused = false;
  /**
   * These functions are called after every step of the guest. Each belongs to a caller that waits for a condition,
   * and checks whether the condition holds now.
   */
  readonly #watchers = new Set<() => void>();

  constructor({ folder, file, connect, onEnd }: GuestDomainOptions) {
    const { spec } = file;
    this.#folder = folder;
    this.#spec = spec;
    this.#onEnd = onEnd;
    this.#machine = new GuestMachine(spec.memoryBytes);
    this.#runner = new GuestRunner({
      machine: this.#machine,
      connect: (vbd) => connect(spec.vbds[vbd]!),
      onCrash: (error) => this.#crashed(error),
      onStep: () => this.#stepped(),
    });
    const config = parseGuestConfig(spec.config);
    this.#state = file.mode === "boot" ? "running" : "incoming";
    if (file.mode === "boot") this.#machine.boot(config, spec.vbds);
  }

  /** Runs a booted guest. For a guest that is received, opens the socket for its memory and returns the path. */
  async begin(): Promise<string | undefined> {
    if (this.#state === "running") {
      this.#runner.run();
      return undefined;
    }
    const path = this.#folder.streamPath(randomBytes(4).toString("hex"));
    this.#incoming = await receiveMemory({
      path,
      memory: this.#machine.memory,
      onData: () => {
        // If the memory was complete already, the guest has run on at its source since then. So more memory follows,
        // and the state is incomplete until the next end mark.
        if (this.#state === "suspended") this.#state = "incoming";
      },
    });
    // If the sender has gone, an incomplete state is useless: end the process.
    void this.#incoming.closed.then(() => {
      if (this.#state === "incoming") this.#end();
    });
    return path;
  }

  status(): DomainStatus {
    if (this.#crash) return { state: "crashed", detail: this.#crash.message };
    if (this.#state === "incoming") return { state: "incoming" };
    const errors = guestErrors(this.#machine);
    if (errors.count === 0) return { state: this.#state };
    return { state: this.#state, detail: `errors: ${errors.count}; first: ${errors.first[0]}` };
  }

  inspect(): Record<string, unknown> {
    const { name, memoryBytes } = this.#spec;
    const domain = { name, ...this.status(), memoryBytes, pid: process.pid };
    if (this.#state === "incoming") return { ...domain, receivedBytes: this.#incoming?.totalBytes ?? 0 };
    const { user, system } = process.cpuUsage();
    return { ...domain, cpuMs: Math.round((user + system) / 1000), ...guestFigures(this.#machine) };
  }

  async suspend(): Promise<void> {
    if (this.#state === "suspended") return;
    this.#expect("suspend", "running");
    this.#isPaused = true;
    this.#state = "suspended";
    await this.#runner.stop();
  }

  resume(): void {
    if (this.#state === "running") return;
    this.#expect("resume", "suspended");
    // Close the incoming stream: from here on only the guest itself changes its memory.
    this.#incoming?.close();
    this.#incoming = undefined;
    if (this.#outgoing?.migration.frozen) this.cancel();
    this.#isPaused = false;
    this.#state = "running";
    this.#runner.run();
  }

  /**
   * Tells the guest the new size of its disks. Reconnects them, because a connection keeps the size that its export had
   * when it was opened.
   */
  async resize(sizesBytes: readonly number[]): Promise<void> {
    this.#expect("resize", "running", "suspended");
    if (this.#outgoing) throw badState("resize", "migrating");
    if (!this.#machine.growVbds(sizesBytes)) return;
    for (const [vbd, sizeBytes] of sizesBytes.entries()) this.#spec.vbds[vbd]!.sizeBytes = sizeBytes;
    if (this.#state !== "running") return;
    await this.#runner.stop();
    this.#runner.run();
  }

  async shutDown(): Promise<void> {
    this.#expect("shutdown", "running");
    this.#machine.askToShutDown();
    await this.#until(() => this.#machine.halted);
    this.cancel();
    this.#state = "shutoff";
    await this.#runner.stop();
    this.#end();
  }

  async verify(): Promise<VerifyResult> {
    this.#expect("verify", "running");
    const pass = this.#machine.startVerify();
    await this.#until(() => this.#machine.verified(pass));
    return verifyResult(this.#machine);
  }

  /**
   * Begins to send the VM's memory, and returns the path of a new socket from which it can be read. Nothing is lost
   * until a reader has connected to the socket: the sender waits.
   */
  async migrateOut({ onPass, onEnded }: OutgoingEvents): Promise<{ streamPath: string; cancel: () => void }> {
    if (this.#outgoing) throw badState("migrate-out", "migrating");
    // A suspended VM can migrate, too: a single pass sends all of its memory.
    this.#expect("migrate-out", "running", "suspended");
    const streamPath = this.#folder.streamPath(randomBytes(4).toString("hex"));
    const pipe = await acceptOne(streamPath);
    const migration = new OutgoingMigration({
      machine: this.#machine,
      send: (bytes) => pipe.send(bytes),
      onPass,
      onEnded,
    });
    const outgoing: Outgoing = { migration, pipe };
    this.#outgoing = outgoing;
    void pipe.closed.then(() => this.#drop(outgoing));
    this.#passes(outgoing);
    return { streamPath, cancel: () => this.#drop(outgoing) };
  }

  /**
   * Stops the guest for its migration. Resolves when it issues no more requests; the last of its memory is sent after
   * that.
   */
  async freeze(): Promise<void> {
    const outgoing = this.#outgoing;
    if (!outgoing) throw badState("freeze", "not migrating");
    if (outgoing.migration.frozen) return;
    this.#expect("freeze", "running", "suspended");
    this.#isPaused = this.#state === "suspended";
    this.#state = "suspended";
    await this.#runner.stop();
    outgoing.migration.finish().catch(() => this.#drop(outgoing));
  }

  async thaw(): Promise<void> {
    const outgoing = this.#outgoing;
    if (!outgoing?.migration.frozen) throw badState("thaw", "not frozen");
    await outgoing.migration.thaw();
    this.#expect("thaw", "suspended");
    if (!this.#isPaused) {
      this.#state = "running";
      this.#runner.run();
    }
    this.#passes(outgoing);
  }

  /** True if the guest is suspended, and no freeze has done that. */
  get isPaused(): boolean {
    return this.#isPaused;
  }

  /** How long the guest has computed. */
  get steppedMs(): number {
    return this.#runner.steppedMs;
  }

  /** Caps the guest's CPU until its memory stream ends, which a daemon crash also causes. Undefined lifts the cap. */
  cap(wish: CapWish | undefined): void {
    if (wish !== undefined && !this.#outgoing) throw badState("cap", "not migrating");
    this.#runner.cap(wish);
  }

  /** Ends the stream; a frozen VM stays suspended. Idempotent. */
  cancel(): void {
    if (this.#outgoing) this.#drop(this.#outgoing);
  }

  /**
   * Checks that `memoryBytes` of stream are a complete state; the VM is suspended from then on. The stream's socket
   * stays open until `resume`, because the guest may run on at its source, which then sends more. Rejects if the state
   * is not valid.
   */
  async loaded(memoryBytes: number): Promise<void> {
    // The state may be `suspended` already. The memory was complete once, but then the guest ran on at its source,
    // and its newer data may still be on its way.
    this.#expect("loaded", "incoming", "suspended");
    if (this.#incoming === undefined) throw badState("loaded", this.#state);
    await this.#incoming.loaded(memoryBytes);
    this.#machine.checkLoaded(this.#spec.vbds);
    this.#state = "suspended";
  }

  #passes(outgoing: Outgoing): void {
    outgoing.migration.run().catch(() => this.#drop(outgoing));
  }

  #drop(outgoing: Outgoing): void {
    if (this.#outgoing !== outgoing) return;
    this.#outgoing = undefined;
    this.#runner.cap(undefined);
    outgoing.migration.cancel();
    outgoing.pipe.close();
  }

  #stepped(): void {
    for (const watcher of this.#watchers) watcher();
  }

  async #until(condition: () => boolean): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const watcher = (): void => {
      if (condition() || this.#crash) resolve();
    };
    this.#watchers.add(watcher);
    this.#runner.wake();
    await promise;
    this.#watchers.delete(watcher);
    if (this.#crash) throw badState("wait for the guest", "crashed");
  }

  #crashed(error: Error): void {
    console.error("guest crashed", error);
    this.#crash = error;
    this.#state = "crashed";
    this.cancel();
    void this.#runner.stop();
    this.#stepped();
  }

  #end(): void {
    this.#folder.writeExit({ state: "shutoff" });
    this.#onEnd();
  }

  #expect(operation: string, ...allowed: DomainState[]): void {
    if (!allowed.includes(this.#state)) throw badState(operation, this.#state);
  }
}
