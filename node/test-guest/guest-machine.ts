/**
 * One guest: its linear memory, and the WebAssembly instance that steps over it. It has no I/O and no clock. The caller runs
 * `step`, takes the requests that the guest has queued, and answers them.
 *
 * The memory is the guest's whole state: a machine made over a copy of it is the same guest.
 */

import { badSpec, badStream } from "../hypervisors/errors.ts";
import type { VbdAttachment } from "../hypervisors/hypervisor.ts";
import { checkMemoryBytes, type GuestConfig, rateNumber, WORKLOAD_DEFAULTS } from "./config.ts";
import { GUEST_MODULE_BASE64 } from "./guest-module.ts";
import * as L from "./layout.ts";

export type GuestOperation = "read" | "write" | "flush" | "trim" | "zero";

/** A queued request. `data` is a part of guest memory: the target of a read, or the data of a write. */
export type GuestRequest = {
  slot: number;
  cookie: number;
  operation: GuestOperation;
  vbd: number;
  offset: number;
  length: number;
  data: Buffer;
};

const OPERATIONS: readonly GuestOperation[] = ["read", "write", "flush", "trim", "zero"];

type Exports = { boot(): number; step(elapsedMicros: number): number; startVerify(): number };

let compiled: WebAssembly.Module | undefined;

export class GuestMachine {
  /** The guest's RAM. After writing to it above `ALWAYS_DIRTY_BYTES`, call `markDirty`. */
  readonly memory: Buffer;
  readonly #view: DataView;
  readonly #guest: Exports;

  /** A machine with zeroed memory: call `boot`, or load a state into it. */
  constructor(memoryBytes: number) {
    checkMemoryBytes(memoryBytes);
    const pages = memoryBytes / 65_536;
    const memory = new WebAssembly.Memory({ initial: pages, maximum: pages });
    compiled ??= new WebAssembly.Module(Buffer.from(GUEST_MODULE_BASE64, "base64"));
    const instance = new WebAssembly.Instance(compiled, { env: { memory } });
    this.#guest = instance.exports as unknown as Exports;
    this.memory = Buffer.from(memory.buffer);
    this.#view = new DataView(memory.buffer);
  }

  boot(config: GuestConfig, vbds: readonly VbdAttachment[]): void {
    checkVbds(config, vbds);
    const defaults = WORKLOAD_DEFAULTS[config.workload];
    this.#set(L.S_MEMORY_BYTES, this.memory.length);
    this.#set(L.S_WORKLOAD, defaults.number);
    this.#view.setBigUint64(L.S_SEED, BigInt(config.seed), true);
    this.#set(L.S_DISK_RATE, rateNumber(config.opsPerSecond, defaults.opsPerSecond));
    this.#set(L.S_MEMORY_RATE, rateNumber(config.memoryPagesPerSecond, defaults.memoryPagesPerSecond));
    this.#set(L.S_IMAGE_RATE, rateNumber(config.imageOpsPerSecond, 0));
    this.#set(L.S_DEPTH, config.depth ?? defaults.depth);
    this.#set(L.S_WHOLE_BLOCKS, config.wholeBlocks ? 1 : 0);
    this.#view.setBigUint64(L.S_FILL_BYTES, BigInt(config.fillBytes), true);
    this.#view.setBigUint64(L.S_WORKING_SET_BYTES, BigInt(config.workingSetBytes), true);
    this.#view.setBigUint64(L.S_TOUCHED_BYTES, BigInt(config.touchedMemoryBytes), true);
    this.#set(L.S_VBD_COUNT, vbds.length);
    for (const [index, vbd] of vbds.entries()) {
      const record = L.VBD_RECORDS + index * L.VBD_RECORD_BYTES;
      this.#view.setBigUint64(record + L.V_SIZE_BYTES, BigInt(vbd.sizeBytes), true);
      this.#set(record + L.V_FLAGS, config.imageVbds.includes(vbd.name) ? L.VBD_IMAGE : 0);
    }
    if (this.#guest.boot() === 0) {
      throw badSpec("memoryBytes", "the memory is too small for this many disks");
    }
  }

  /**
   * Call this after loading a state. Throws `HYPERVISOR_BAD_STREAM` unless it is a guest with our layout and these
   * disks.
   */
  checkLoaded(vbds: readonly VbdAttachment[]): void {
    const reject = (reason: string): never => {
      throw badStream(reason);
    };
    if (this.#get(L.S_MAGIC) !== L.GUEST_MAGIC) reject("the received memory contains no test guest");
    if (this.#get(L.S_VERSION) !== L.GUEST_VERSION) reject("the received test guest is of another version");
    if (this.#get(L.S_MEMORY_BYTES) !== this.memory.length)
      reject("the received test guest has another memory size");
    if (this.#get(L.S_VBD_COUNT) !== vbds.length)
      reject("the received test guest has another number of disks");
    for (const [index, vbd] of vbds.entries()) {
      if (this.#vbdSizeBytes(index) !== vbd.sizeBytes) reject(`disk ${index} has another size`);
    }
    this.memory.fill(0, L.DIRTY_LOG, L.DIRTY_LOG + this.pages);
  }

  /**
   * Tells the guest the new sizes of its disks. Returns false if it knows them already. Throws if the number of disks
   * differs or one would become smaller.
   */
  growVbds(sizesBytes: readonly number[]): boolean {
    const known = sizesBytes.map((_, vbd) => this.#vbdSizeBytes(vbd));
    if (sizesBytes.length !== this.vbdCount || sizesBytes.some((size, vbd) => size < known[vbd]!))
      throw badSpec("vbds", "a disk cannot be shrunk");
    for (const [vbd, sizeBytes] of sizesBytes.entries()) {
      const at = L.VBD_RECORDS + vbd * L.VBD_RECORD_BYTES + L.V_SIZE_BYTES;
      this.#view.setBigUint64(at, BigInt(sizeBytes), true);
      this.markDirty(at, 8);
    }
    return sizesBytes.some((size, vbd) => size > known[vbd]!);
  }

  /** Runs the guest as far as it can go now. Returns the microseconds until it wants to run again. */
  step(elapsedMicros: number): number {
    return this.#guest.step(Math.min(Math.max(Math.round(elapsedMicros), 0), 1_000_000));
  }

  /** Returns the queued requests and marks them as issued. Throws on an invalid request. */
  takeQueued(): GuestRequest[] {
    const requests: GuestRequest[] = [];
    for (let slot = 0; slot < L.SLOTS_MAX; slot++) {
      const at = slotAt(slot);
      if (this.#get(at + L.R_STATE) !== L.SLOT_QUEUED) continue;
      requests.push(this.#request(slot));
      this.#set(at + L.R_STATE, L.SLOT_ISSUED);
    }
    return requests;
  }

  /**
   * Queues issued requests again that got no answer. This is safe: a repeated write has the same bytes and the same place.
   */
  requeueIssued(): number {
    let requeued = 0;
    for (let slot = 0; slot < L.SLOTS_MAX; slot++) {
      const at = slotAt(slot) + L.R_STATE;
      if (this.#get(at) !== L.SLOT_ISSUED) continue;
      this.#set(at, L.SLOT_QUEUED);
      requeued++;
    }
    return requeued;
  }

  /** Answers an issued request. `errorNumber`: 0, or an error number of NBD. */
  answer(
    request: GuestRequest,
    { data, errorNumber = 0 }: { data?: Uint8Array; errorNumber?: number },
  ): void {
    const at = slotAt(request.slot);
    if (this.#get(at + L.R_STATE) !== L.SLOT_ISSUED || this.#get(at + L.R_COOKIE) !== request.cookie) return;
    if (data) {
      request.data.set(data);
      this.markDirty(request.data.byteOffset, request.length);
    }
    this.#set(at + L.R_ERROR, errorNumber);
    this.#set(at + L.R_STATE, errorNumber === 0 ? L.SLOT_DONE : L.SLOT_ERROR);
  }

  markDirty(address: number, length: number): void {
    const first = Math.floor(address / L.PAGE_BYTES);
    const last = Math.floor((address + length - 1) / L.PAGE_BYTES);
    this.memory.fill(1, L.DIRTY_LOG + first, L.DIRTY_LOG + last + 1);
  }

  /** Starts a check of all data that the guest knows, or joins the one in progress. Returns its number. */
  startVerify(): number {
    return this.#guest.startVerify();
  }

  verified(pass: number): boolean {
    return this.#get(L.S_VERIFY_ENDED) >= pass;
  }

  askToShutDown(): void {
    this.#set(L.S_COMMAND, L.COMMAND_SHUTDOWN);
  }

  get halted(): boolean {
    return this.#get(L.S_HALTED) !== 0;
  }

  /**
   * True if the guest has work that can go on as soon as a request is answered. Otherwise it may be asleep to keep to
   * its rate.
   */
  get blocked(): boolean {
    return this.#get(L.S_BLOCKED) !== 0;
  }

  get pages(): number {
    return this.memory.length / L.PAGE_BYTES;
  }

  get vbdCount(): number {
    return this.#get(L.S_VBD_COUNT);
  }

  u32(offset: number): number {
    return this.#get(offset);
  }

  u64(offset: number): bigint {
    return this.#view.getBigUint64(offset, true);
  }

  #vbdSizeBytes(vbd: number): number {
    return Number(this.u64(L.VBD_RECORDS + vbd * L.VBD_RECORD_BYTES + L.V_SIZE_BYTES));
  }

  #request(slot: number): GuestRequest {
    const at = slotAt(slot);
    const operation = OPERATIONS[this.#get(at + L.R_OP)];
    const vbd = this.#get(at + L.R_VBD);
    const offset = Number(this.u64(at + L.R_OFFSET));
    const length = this.#get(at + L.R_LENGTH);
    const buffer = this.#get(at + L.R_BUFFER);
    // The memory may come from another host, so check that the request stays within its own disk and buffer.
    const isOurs = buffer === L.BUFFERS + slot * L.CHUNK_BYTES && length <= L.CHUNK_BYTES;
    if (!operation || !isOurs || vbd >= this.vbdCount || offset + length > this.#vbdSizeBytes(vbd)) {
      throw new Error(`the test guest made an invalid disk request in slot ${slot}`);
    }
    const data = this.memory.subarray(buffer, buffer + length);
    return { slot, cookie: this.#get(at + L.R_COOKIE), operation, vbd, offset, length, data };
  }

  #get(offset: number): number {
    return this.#view.getUint32(offset, true);
  }

  #set(offset: number, value: number): void {
    this.#view.setUint32(offset, value, true);
  }
}

function slotAt(slot: number): number {
  return L.RING + slot * L.SLOT_BYTES;
}

function checkVbds(config: GuestConfig, vbds: readonly VbdAttachment[]): void {
  const reject = (reason: string): never => {
    throw badSpec("vbds", reason);
  };
  if (vbds.length > L.VBDS_MAX) reject(`more than ${L.VBDS_MAX} disks`);
  const names = new Set(vbds.map((vbd) => vbd.name));
  if (names.size < vbds.length) reject("two disks have the same name");
  for (const name of config.imageVbds)
    if (!names.has(name)) reject(`imageVbds names the unknown disk ${name}`);
  for (const vbd of vbds) {
    if (!Number.isSafeInteger(vbd.sizeBytes) || vbd.sizeBytes < 0)
      reject(`the size of ${vbd.name} is not supported`);
  }
}
