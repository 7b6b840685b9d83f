/**
 * Three hosts protect one domain. Its guest writes, also while points are sent; disks grow; links are cut; daemons are killed
 * and machines lose power at any write; migrations fail in pre-copy, or lose their source in post-copy; hosts adopt the domain from any point, while its former owner runs on or comes back.
 * In some worlds the guest uses its disks directly (`direct-guest.ts`), and its tracker may get lost.
 *
 * After each step: every point that a host lists has the disks of its instant; no point that was promised is gone; and a
 * migration that relied on a point would send all that differs. At the end the protection goes on, and all copies are fresh.
 */

import { statSync } from "node:fs";
import { makeDomainFolder } from "../../../node/config/host-paths.ts";
import type { Attachment, Copies } from "../../../node/data/attachment/attachment.ts";
import { resizeVbd } from "../../../node/data/domains/changes/resize-vbd.ts";
import { identified } from "../../../node/data/domains/disks/vbd-identity.ts";
import {
  destinationCommit,
  knownBefore,
} from "../../../node/data/migration/destination/destination-commits.ts";
import type {
  DomainReception,
  IncomingDomain,
} from "../../../node/data/migration/destination/incoming-domain.ts";
import type { PinnedPoint } from "../../../node/data/replicas/point-pins.ts";
import { runningDisks } from "../../../node/data/snapshot/disks.ts";
import type { HeldPoint } from "../../../node/ipc/held-points.ts";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { MemoryHub } from "../../node/transport/memory-network.ts";
import { Prng } from "../prng.ts";
import type { TrackerKind } from "./direct-guest.ts";
import { Host, ID, VBDS } from "./host.ts";
import { demand, differing, disksOf, Truth, Violation } from "./truth.ts";

const EVERY_MS = 60_000;
const STEPS = 14;
/** The seed picks one. */
const TRACKERS: readonly (TrackerKind | undefined)[] = [
  undefined,
  undefined,
  undefined,
  "qemu",
  "qemu",
  "kernel",
  undefined,
];

export type Counts = Record<
  | "points"
  | "writesInPasses"
  | "kills"
  | "powerLosses"
  | "tornFiles"
  | "cutLinks"
  | "adoptions"
  | "olderAdoptions"
  | "returns"
  | "failedMigrations"
  | "lostSources"
  | "bases",
  number
>;

type Precopy = {
  incoming: IncomingDomain;
  reception: DomainReception;
  copies: Copies;
  missing: BlockBitmap[];
  isHandedOver: boolean;
};

export class World {
  readonly lines: string[] = [];
  readonly counts: Counts = {
    points: 0,
    writesInPasses: 0,
    kills: 0,
    powerLosses: 0,
    tornFiles: 0,
    cutLinks: 0,
    adoptions: 0,
    olderAdoptions: 0,
    returns: 0,
    failedMigrations: 0,
    lostSources: 0,
    bases: 0,
  };
  readonly #random: Prng;
  readonly #hosts: Host[];
  readonly #truth = new Truth();
  readonly #keep: number;
  readonly #hasMigrations: boolean;
  /** What each host listed at the last check. */
  readonly #listed = new Map<Host, readonly HeldPoint[]>();
  /** For each host: the time of the last point that it has confirmed. */
  readonly #promised = new Map<Host, number>();
  readonly #pins = new Map<Host, PinnedPoint>();
  /** The host with the highest generation. */
  #owner: Host;
  #generation: number;
  #nowMs = 1e12;
  #isCalm = false;
  #violation: unknown;

  constructor(seed: number, folder: string) {
    this.#random = new Prng(seed);
    this.#hasMigrations = seed % 2 === 1;
    this.#keep = this.#random.pick([1, 2, 4]);
    this.#generation = this.#random.between(1, 3);
    const world = {
      folder,
      tracker: TRACKERS[seed % TRACKERS.length],
      hub: new MemoryHub(),
      note: (text: string) => void this.lines.push(text),
      clock: { nowMs: () => this.#nowMs, wallMs: () => this.#nowMs },
      held: (name: string) =>
        this.#hosts
          .find((host) => host.name === name)!
          .points.held(ID)
          .catch(() => undefined),
      sending: (host: Host) => this.#whileSending(host),
    };
    this.#hosts = ["alpha", "beta", "gamma"].map((name) => new Host(name, world));
    this.#owner = this.#hosts[0]!;
  }

  /** Throws Violation. */
  async run(): Promise<void> {
    try {
      await this.#begin();
      for (let step = 0; step < STEPS; step++) {
        await this.#step();
        await this.#check();
      }
      await this.#end();
    } finally {
      for (const host of this.#hosts) await host.kill();
      for (const { machine } of this.#hosts) machine.remove();
    }
  }

  async #begin(): Promise<void> {
    for (const host of this.#hosts) {
      await host.start();
      host.machine.onStep = () => this.#readPin(host);
      if (host.direct) host.direct.meanwhile = () => this.#besideTracker(host);
    }
    const { domains, metadata, paths, replication } = this.#owner;
    makeDomainFolder(paths, ID);
    const vbds = [];
    for (const name of VBDS) {
      const [path, sizeBytes] = [paths.vbdFile(ID, name), this.#random.between(16, 64) * 512];
      await FileBlockStore.create(path, { sizeBytes }).close();
      vbds.push(await identified({ domain: ID, name, path, sizeBytes, exportToken: name }));
    }
    const record: DomainRecord = {
      id: ID,
      name: "web",
      hypervisor: "wasm",
      memoryBytes: 0,
      config: "{}",
      createdAt: 0,
      generation: this.#generation,
      owner: "alpha",
      state: "stopped",
      vbds: vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes })),
    };
    await metadata.journal.commit({ domain: record, vbds });
    await domains.vbds.startGeneration(record, vbds);
    await domains.start(ID);
    await this.#noteDisks(this.#owner);
    for (const { name } of this.#hosts.slice(1))
      await replication.protect(ID, {
        host: name,
        name,
        everyMs: EVERY_MS,
        keep: this.#keep,
        isUnasked: true,
      });
  }

  async #step(): Promise<void> {
    const random = this.#random;
    const host = random.pick(this.#hosts);
    for (const each of this.#hosts)
      for (let left = random.between(0, 3); left > 0; left--) await this.#write(each);
    if (this.#hasMigrations && host !== this.#owner && random.chance(30))
      return this.#mortally(host, () => this.#failMigration(host));
    if (this.#hasMigrations && host !== this.#owner && random.chance(12)) return this.#loseSource(host);
    const choice = random.between(0, 99);
    if (choice < 52 || this.counts.points < 2)
      return this.#mortally(random.pick(this.#hosts), () => this.#sendPoints());
    if (choice < 66) return this.#adopt(random.pick(this.#hosts.filter((each) => each !== this.#owner)));
    if (choice < 80) return this.#fenceAll();
    if (choice < 84) return this.#crash(host);
    if (choice < 90) return this.#stopOrStart();
    if (choice < 93) return this.#grow();
    if (choice < 96) return this.#mortally(host, () => host.points.settle(ID));
    return this.#pin(host);
  }

  /** Runs `work`. The host's daemon may die at any step of it; it is started again afterwards. */
  async #mortally(host: Host, work: () => Promise<unknown>): Promise<void> {
    if (this.#random.chance(45)) host.machine.stepsLeft = this.#random.between(0, this.#random.pick([8, 40]));
    await work().catch((error: unknown) => {
      if (!host.machine.isDead || error instanceof Violation) throw error;
    });
    await host.rested();
    host.machine.stepsLeft = Number.POSITIVE_INFINITY;
    if (host.machine.isDead) await this.#crash(host);
  }

  async #crash(host: Host): Promise<void> {
    const isPower = this.#random.chance(55);
    this.lines.push(`${host.name} ${isPower ? "loses power" : "is killed"}`);
    await host.kill();
    this.counts[isPower ? "powerLosses" : "kills"] += 1;
    if (isPower) this.counts.tornFiles += host.losePower(this.#random);
    else await host.keepUnsynced();
    await host.start();
    await host.rested();
    if (await this.#owned(host)) await this.#noteDisks(host);
  }

  async #sendPoints(): Promise<void> {
    this.lines.push("points are due");
    this.#nowMs += EVERY_MS;
    for (const host of this.#hosts) {
      const before = host.replication.look(ID);
      const attachment = host.direct && host.domains.vbds.attachment(ID);
      // These disks are tiny, so only a tiny rest leads to passes.
      if (attachment)
        runningDisks(attachment).pace.restBytes = this.#random.pick([0, 0, 1, 4]) * BLOCK_SIZE_BYTES;
      await host.replication.catchUp(ID);
      // A session whose link was cut ends a moment later on the other host.
      for (const other of this.#hosts) await other.points.stop();
      for (const { host: name, point } of host.replication.look(ID)) {
        const keeper = this.#hosts.find((each) => each.name === name)!;
        if (point === undefined || before.find((each) => each.host === name)?.point === point) continue;
        this.counts.points += 1;
        this.#promised.set(keeper, point.atMs);
      }
    }
  }

  async #whileSending(host: Host): Promise<void> {
    if (this.#isCalm) return;
    if (this.#random.chance(40)) await this.#write(host);
    if (host.direct?.isDirect) await this.#duringPass(host);
    if (!this.#random.chance(7)) return;
    this.lines.push(`${host.name}'s links are cut`);
    this.counts.cutLinks += 1;
    // Lets what was sent arrive.
    for (let queue = this.#random.pick([0, 30]); queue > 0; queue--) await new Promise(setImmediate);
    host.cutLinks();
  }

  async #duringPass(host: Host): Promise<void> {
    this.#writeDirectly(host);
    this.counts.writesInPasses += 1;
    if (this.#random.chance(6)) host.direct!.loseTrackers();
    // The daemon's timer harvests too. That fails if the daemon dies.
    if (this.#random.chance(40))
      await host.domains.vbds
        .attachment(ID)
        ?.harvest()
        .catch(() => undefined);
  }

  #besideTracker(host: Host): void {
    const isSending = host.domains.jobs.list(["point"]).length > 0;
    if (isSending && !this.#isCalm && this.#random.chance(40)) this.#writeDirectly(host);
  }

  #writeDirectly(host: Host): void {
    const { direct, domains, guest } = host;
    const attachment = domains.vbds.attachment(ID);
    if (guest !== "running" || attachment === undefined || !direct?.isDirect) return;
    const vbd = this.#random.between(0, 1);
    const { offset, length } = this.#rangeIn(attachment.store(vbd).sizeBytes);
    const data = Buffer.alloc(length, this.#random.chance(15) ? 0 : `${this.#random.u32()}`);
    direct.write(vbd, offset, data, () =>
      this.#truth.note(attachment.generation, ++this.#nowMs, host.disks()),
    );
  }

  #rangeIn(sizeBytes: number): { offset: number; length: number } {
    const offset = this.#random.between(0, sizeBytes / 512 - 1) * 512;
    const length = this.#random.pick([512, BLOCK_SIZE_BYTES, 2 * BLOCK_SIZE_BYTES]);
    return { offset, length: Math.min(sizeBytes - offset, length) };
  }

  /** Writes in place of the host's guest, if one runs. Daemons do not die within that. */
  async #write(host: Host): Promise<void> {
    const { machine, domains, guest } = host;
    const attachment = domains.vbds.attachment(ID);
    if (guest !== "running" || attachment === undefined || machine.isDead) return;
    const write = (): Promise<void> => this.#writeTo(host, attachment);
    // A point for another host must not be taken between the write and its entry in `#truth`.
    await runningDisks(attachment).queue.run(() => host.direct?.requests.run(write) ?? write());
  }

  async #writeTo(host: Host, attachment: Attachment): Promise<void> {
    const { machine } = host;
    if (machine.isDead) return;
    if (host.direct?.isDirect || attachment.isNative) return this.#writeDirectly(host);
    const random = this.#random;
    const { stepsLeft } = machine;
    machine.stepsLeft = Number.POSITIVE_INFINITY;
    const store = attachment.store(random.between(0, 1));
    const { offset, length } = this.#rangeIn(store.sizeBytes);
    if (random.chance(15)) await store.writeZeroes(offset, length, { mayUnmap: true });
    else await store.write(offset, Buffer.alloc(length, `${random.u32()}`));
    if (random.chance(30)) await store.flush();
    machine.stepsLeft = stepsLeft;
    this.#truth.note(attachment.generation, ++this.#nowMs, host.disks());
  }

  /** A migration to the host overwrites some blocks of its replica with those of the running domain, and is aborted. */
  async #failMigration(host: Host): Promise<void> {
    await this.#precopy(host, async () => {
      this.lines.push(`a migration to ${host.name} fails`);
      this.counts.failedMigrations += 1;
    });
  }

  /** A migration to the host is handed over. Its guest writes, and blocks arrive, but not all. The host adopts its point. */
  async #loseSource(host: Host): Promise<void> {
    await this.#pins.get(host)?.release();
    this.#pins.delete(host);
    const [point] = await host.points.list(ID);
    let incoming: IncomingDomain | undefined;
    await this.#mortally(host, () =>
      this.#precopy(host, async (begun) => {
        this.lines.push(`a migration to ${host.name} loses its source`);
        const { reception, copies, missing } = begun;
        incoming = begun.incoming;
        await reception.keepMissing(missing);
        const facts = {
          self: host.name,
          nowMs: ++this.#nowMs,
          before: await knownBefore({ ...host, self: host.name }, ID),
        };
        const { migration, source, domain, generation } = incoming;
        const record = { phase: "owner", migration, source, domain, generation } as const;
        await host.metadata.journal.commit(destinationCommit(ID, record, { ...facts, prepared: undefined }));
        begun.isHandedOver = true;
        await this.#postcopy(host, reception, copies);
      }),
    );
    const isInPostCopy = (): Promise<boolean> => hasMigration(host.metadata, "holdsOwnDisks", ID);
    if (!(await isInPostCopy())) return;
    if (host.domains.vbds.attachment(ID) === undefined)
      await this.#mortally(host, () => this.#postcopy(host, host.reception(incoming!), undefined));
    const word = { reason: "lost", user: "sim", heard: this.#generation, rival: undefined };
    while ((await isInPostCopy()) || !(await this.#owned(host))) {
      const isSourceLost = await isInPostCopy();
      const [newest] = (await host.points.held(ID)).points;
      demand(newest?.name === point!.name, `${host.name} has lost its point in post-copy`);
      await this.#mortally(host, () => host.recovery.adopt(ID, { ...word, isSourceLost }));
    }
    this.#truth.check(host.name, point!, host.disks());
    this.#listed.set(host, []);
    this.#promised.delete(host);
    this.counts.lostSources += 1;
    [this.#owner, this.#generation] = [host, (await this.#owned(host))!.generation];
    await this.#noteDisks(host);
  }

  /** The first block of each disk never arrives. */
  async #postcopy(host: Host, reception: DomainReception, copies: Copies | undefined): Promise<void> {
    await reception.resume(copies, { needBlocks: () => undefined, nothingMissing: () => undefined });
    await host.points.changed(ID);
    const attachment = host.domains.vbds.attachment(ID)!;
    for (const [vbd, disk] of this.#owner.disks().entries()) {
      for (let start = 1; (start + 1) * BLOCK_SIZE_BYTES <= disk.length; start++) {
        const offset = start * BLOCK_SIZE_BYTES;
        const data = disk.subarray(offset, offset + BLOCK_SIZE_BYTES);
        if (this.#random.chance(40))
          await attachment.arrive(vbd, { runs: [{ start, count: 1 }], zeroes: [], data });
        if (this.#random.chance(40))
          await attachment.store(vbd).write(offset, Buffer.alloc(BLOCK_SIZE_BYTES, `${this.#random.u32()}`));
        if (this.#random.chance(20)) await attachment.flush();
      }
    }
  }

  /** Begins a migration to the host, sends some blocks, and runs `next`. Aborts it, unless that has handed the domain over. */
  async #precopy(host: Host, next: (begun: Precopy) => Promise<void>): Promise<void> {
    const owner = this.#owner;
    const record = await owner.domains.mine(ID);
    const domain = owner.domains.describe(record);
    // The destination would refuse a domain whose disks are smaller than its replica.
    const vbds = await host.metadata.vbds.list(ID);
    const isLarger = ({ name, path }: VbdRecord): boolean =>
      statSync(path).size > domain.vbds.find((vbd) => vbd.name === name)!.sizeBytes;
    if ((await host.points.list(ID)).length === 0 || vbds.some(isLarger)) return;
    await host.points.settle(ID);
    const { generation } = record;
    const incoming = {
      migration: `m${this.#nowMs}`,
      generation,
      domain,
      state: "running",
      source: owner.name,
    } as const;
    const reception = host.reception(incoming);
    reception.undo = await host.points.precopyUndo(domain);
    demand(reception.undo !== undefined, `${host.name} does not keep its point in a migration`);
    let copies: Copies | undefined;
    let begun: Precopy | undefined;
    try {
      copies = await reception.openCopies([]);
      const missing = domain.vbds.map(({ sizeBytes }) => BlockBitmap.full(blockCountOf(sizeBytes)));
      for (const [vbd, disk] of owner.disks().entries()) {
        for (let start = 0; start < blockCountOf(disk.length); start++) {
          const data = disk.subarray(start * BLOCK_SIZE_BYTES, (start + 1) * BLOCK_SIZE_BYTES);
          if (!this.#random.chance(50)) continue;
          await copies.arrive(vbd, { runs: [{ start, count: 1 }], zeroes: [], data });
          if (start > 0) missing[vbd]!.deleteRange(start, 1);
        }
      }
      begun = { incoming, reception, copies, missing, isHandedOver: false };
      await next(begun);
    } finally {
      if (!begun?.isHandedOver) await reception.closeCopies(copies).finally(() => copies?.close());
    }
  }

  async #adopt(host: Host): Promise<void> {
    const held = await host.points.list(ID);
    if (held.length === 0) return;
    const point = held.length === 1 || this.#random.chance(55) ? held[0]! : this.#random.pick(held.slice(1));
    // Names repeat if a host has lost its count. The newest point of that name is meant.
    const meant = held.find(({ name }) => name === point.name)!;
    this.lines.push(`${host.name} adopts ${point.name}`);
    const word = { reason: "lost", user: "sim", heard: this.#generation, rival: undefined };
    const noteStart = host.machine.onStep;
    let disks = host.disks();
    // A loss of power after the adoption must not hide that it began from wrong disks.
    host.machine.onStep = () => void (disks = host.disks());
    await this.#mortally(host, () =>
      host.recovery.adopt(ID, { ...word, ...(meant !== held[0] && { point: meant.name }) }),
    );
    host.machine.onStep = noteStart;
    const record = await this.#owned(host);
    this.#listed.set(host, record ? [] : held.slice(held.indexOf(meant)));
    this.#promised.delete(host);
    if (record === undefined) return;
    for (const found of [disks, host.disks()]) this.#truth.check(host.name, meant, found);
    const { setAside = [] } = await host.points.held(ID);
    for (const { name, atMs, ownEndUntilMs } of held) {
      if (ownEndUntilMs === undefined || name === meant.name) continue;
      demand(
        setAside.some((each) => each.atMs === atMs),
        `${host.name} has lost its own end by the adoption`,
      );
    }
    this.counts[meant === held[0] ? "adoptions" : "olderAdoptions"] += 1;
    [this.#owner, this.#generation] = [host, record.generation];
    await this.#noteDisks(host);
  }

  async #fenceAll(): Promise<void> {
    for (const host of this.#hosts) await this.#fence(host);
  }

  /** A former owner hears of the adoption. */
  async #fence(host: Host): Promise<void> {
    if (host === this.#owner || !(await this.#owned(host))) return;
    this.lines.push(`${host.name} gives the domain up`);
    this.#nowMs += 1;
    const heard = { asked: await host.recovery.testify(ID), theirs: await this.#owner.recovery.testify(ID) };
    const fence = () => host.recovery.carryOut(ID, { ...heard, description: undefined });
    await (this.#isCalm ? fence() : this.#mortally(host, fence));
    if (await this.#owned(host)) return;
    this.counts.returns += 1;
    // The daemon may have died before it ended the suspended guest.
    demand(host.guest !== "running", `${host.name} has given the domain up, and runs it`);
    host.guest = "shutoff";
    const [end] = await host.points.list(ID);
    demand(end?.ownEndUntilMs !== undefined, `${host.name} has not kept its own end`);
  }

  async #stopOrStart(): Promise<void> {
    const host = this.#owner;
    const isOn = host.guest === "running";
    this.lines.push(`the domain ${isOn ? "stops" : "starts"} on ${host.name}`);
    await (isOn ? host.domains.stop(ID) : host.domains.start(ID));
    await host.rested();
  }

  async #grow(): Promise<void> {
    const { name: vbd, sizeBytes } = this.#random.pick((await this.#owner.domains.mine(ID)).vbds);
    await this.#resize({
      vbd,
      sizeBytes: (blockCountOf(sizeBytes) + this.#random.between(1, 2)) * BLOCK_SIZE_BYTES,
    });
  }

  async #resize(request: { vbd: string; sizeBytes: number }): Promise<void> {
    const host = this.#owner;
    this.lines.push(`${request.vbd} grows`);
    await host.domains.jobs.run({ id: ID }, "change", async () =>
      resizeVbd(host, await host.domains.mine(ID), request),
    );
    await host.rested();
    await this.#noteDisks(host);
  }

  /** A reader keeps a point, and reads it at each later step of that host's daemon. */
  async #pin(host: Host): Promise<void> {
    await this.#pins.get(host)?.release();
    this.#pins.delete(host);
    const held = await host.points.list(ID);
    if (held.length === 0) return;
    const onEnd = async (): Promise<void> => void this.#pins.delete(host);
    this.#pins.set(host, await host.points.pin(ID, { point: this.#random.pick(held).name, onEnd }));
    this.lines.push(`${host.name} pins ${this.#pins.get(host)!.name}`);
  }

  #readPin(host: Host): void {
    const pin = this.#pins.get(host);
    try {
      if (pin !== undefined) this.#truth.check(`a reader on ${host.name}`, pin, disksOf(pin));
    } catch (error) {
      this.#violation ??= error;
    }
  }

  async #check(): Promise<void> {
    if (this.#violation !== undefined) throw this.#violation;
    for (const host of this.#hosts) {
      const { points: held, exact, setAside = [] } = await host.points.held(ID);
      this.lines.push(`  ${host.name} has ${held.map(({ name }) => name).join(" ") || "no point"}`);
      for (const name of new Set(held.map((point) => point.name))) {
        const pin = await host.points.pin(ID, { point: name, onEnd: async () => undefined });
        const disks = disksOf(pin);
        await pin.release();
        this.#truth.check(host.name, pin, disks);
        if (exact?.atMs === pin.atMs && name === held[0]!.name) await this.#checkBase(host, exact, disks);
      }
      for (const { name: point } of setAside) {
        const pin = await host.points.pinSetAside(ID, { point, onEnd: async () => undefined });
        if (pin !== undefined) this.#truth.check(`${host.name}'s folder`, pin, disksOf(pin));
        await pin?.release();
      }
      demand(
        ![...held, ...setAside].some(({ isChanged }) => isChanged),
        `${host.name} takes its own writes for another program's`,
      );
      this.#checkKept(host, held);
    }
  }

  /** A migration to the host would send only what was written since its point. */
  async #checkBase(
    host: Host,
    point: { generation: number; number: number; atMs: number },
    disks: Buffer[],
  ): Promise<void> {
    const owner = this.#owner;
    owner.direct?.drain();
    await owner.domains.vbds.attachment(ID)?.harvest();
    const since = await owner.replication.since(await owner.domains.mine(ID), host.name, point);
    if (since === undefined) return;
    this.counts.bases += 1;
    for (const [vbd, disk] of owner.disks().entries())
      for (const block of differing(disk, disks[vbd]!))
        demand(since[vbd]!.has(block), `a migration to ${host.name} would not send block ${vbd}:${block}`);
  }

  #checkKept(host: Host, held: readonly HeldPoint[]): void {
    const before = this.#listed.get(host) ?? [];
    this.#listed.set(host, held);
    const isOwnEnd = ({ ownEndUntilMs }: HeldPoint): boolean => ownEndUntilMs !== undefined;
    const has = ({ name, atMs }: HeldPoint): boolean =>
      held.some((each) => each.name === name && each.atMs === atMs);
    demand(before.filter(isOwnEnd).every(has), `${host.name} has lost its own end`);
    demand(
      !held.some(({ isLaterState }) => isLaterState),
      `${host.name} takes a crash for a restored backup`,
    );
    demand(held.length >= Math.min(this.#keep, before.length), `${host.name} has lost points`);
    const promisedMs = this.#promised.get(host) ?? 0;
    demand((held[0]?.atMs ?? 0) >= promisedMs, `${host.name} has lost a point that it has confirmed`);
  }

  /** All troubles end. */
  async #end(): Promise<void> {
    this.#isCalm = true;
    for (const pin of this.#pins.values()) await pin.release();
    this.#pins.clear();
    await this.#fenceAll();
    // A former owner may have enlarged a disk. Copies never shrink, so the operator does what the refusal says.
    for (const [index, { name: vbd, sizeBytes }] of (await this.#owner.domains.mine(ID)).vbds.entries()) {
      const files = this.#hosts.map(({ paths }) =>
        statSync(paths.vbdFile(ID, VBDS[index]!), { throwIfNoEntry: false }),
      );
      const largest = Math.max(...files.map((file) => file?.size ?? 0));
      if (largest > sizeBytes) await this.#resize({ vbd, sizeBytes: largest });
    }
    await this.#write(this.#owner);
    await this.#catchUp();
    if (this.#owner.guest === "running") return;
    // A whole run between two points is too rare among the random steps.
    await this.#stopOrStart();
    await this.#write(this.#owner);
    await this.#stopOrStart();
    await this.#catchUp();
  }

  /** After one more point, each other host must have the owner's disks. */
  async #catchUp(): Promise<void> {
    // The host of a domain that is off asks once an hour whether the copies still have its last point.
    this.#nowMs += 3_600_000;
    await this.#sendPoints();
    await this.#check();
    for (const host of this.#hosts.filter((each) => each !== this.#owner)) {
      const problem = this.#owner.replication.look(ID).find((copy) => copy.host === host.name)?.problem;
      demand(problem === undefined, `${host.name} gets no points: ${problem}`);
      const [newest] = await host.points.list(ID);
      demand(
        Number.parseInt(newest?.name ?? "0", 10) === this.#generation,
        `${host.name} has no point of the owner`,
      );
      this.#truth.check(host.name, newest!, this.#owner.disks());
    }
  }

  async #owned({ metadata, name }: Host): Promise<DomainRecord | undefined> {
    const record = await metadata.domains.get(ID);
    return record?.owner === name ? record : undefined;
  }

  async #noteDisks(host: Host): Promise<void> {
    this.#truth.note((await this.#owned(host))!.generation, ++this.#nowMs, host.disks());
  }
}
