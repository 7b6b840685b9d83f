/** Builds and boots the guest of io-guest.c in a QEMU of its own, which a daemon can then adopt. */

import { type ChildProcessByStdio, execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { open, readFile } from "node:fs/promises";
import { join } from "node:path";
import { createInterface } from "node:readline";
import type { Readable, Writable } from "node:stream";
import { QmpClient } from "../../node/hypervisors/qmp/qmp-client.ts";
import type { ClusterHost } from "../harness/cluster.ts";
import { until, within } from "../harness/waiting.ts";
import { qemuPackages } from "../hosts/qemu/packages.ts";

/** The 2^`bits` blocks from `first` on. */
export type Area = { first: number; bits: number };

/** See io-guest.c. Without `count`, the load runs until it is stopped. */
export type Load = { kind: "r" | "w" | "f" | "x"; depth: number; area: Area; count?: number };

/** The setting `qemu` of a host that adopts the guest. */
export type IoQemu = { executable: string; acceleration: "tcg" };

const MEMORY_BYTES = 32 << 20;
const PIECE_BYTES = 8 << 20;
const COMPILE =
  "-m32 -march=i686 -O1 -ffreestanding -fno-pic -fno-stack-protector -fcf-protection=none -fno-toplevel-reorder " +
  "-fno-asynchronous-unwind-tables -c";
const LINK = "-m elf_i386 -N -Ttext 0x7c00 --oformat binary";
const MACHINE =
  "-no-user-config -nodefaults -display none -machine pc-q35-9.0 -accel tcg -cpu qemu64 -serial stdio";

export async function ioQemu(say: (what: string) => void): Promise<IoQemu> {
  const { executable } = await qemuPackages(join(import.meta.dirname, "..", "..", ".cache", "qemu"), say);
  return { executable, acceleration: "tcg" };
}

export class IoGuest {
  readonly disk: string;
  /** The benchmark's own monitor. The daemon gets another one. */
  qmp!: QmpClient;
  readonly #process: ChildProcessByStdio<Writable, Readable, null>;
  readonly #lines: AsyncIterator<string>;

  private constructor({ executable }: IoQemu, disk: string) {
    this.disk = disk;
    const words = [
      ...MACHINE.split(" "),
      ...["-m", `${MEMORY_BYTES >> 20}`],
      ...["own", "qmp"].flatMap((name) => ["-qmp", `unix:${disk}.${name},server=on,wait=off`]),
      ...["-blockdev", `driver=file,node-name=lower,filename=${disk},locking=off`],
      ...["-blockdev", "driver=raw,node-name=vbd0,file=lower"],
      ...["-device", "virtio-blk-pci,id=vbd0-device,drive=vbd0,bootindex=1"],
    ];
    this.#process = spawn(executable, words, { stdio: ["pipe", "pipe", "inherit"] });
    this.#lines = createInterface(this.#process.stdout)[Symbol.asyncIterator]();
  }

  /** Makes a disk that begins with `dataBytes` of random data, and boots from it. */
  static async boot(
    qemu: IoQemu,
    disk: string,
    sizes: { dataBytes: number; sizeBytes: number },
  ): Promise<IoGuest> {
    await makeDisk(disk, sizes);
    const guest = new IoGuest(qemu, disk);
    try {
      await guest.#answer();
      guest.qmp = await QmpClient.connect(`${disk}.own`);
      return guest;
    } catch (error) {
      guest.stop();
      throw error;
    }
  }

  async register(host: ClusterHost, name: string): Promise<void> {
    const vbds = [{ name: "root", path: this.disk }];
    const config = JSON.stringify({ qmp: `${this.disk}.qmp` });
    await host.call("create", { name, hypervisor: "qemu", memoryBytes: MEMORY_BYTES, vbds, config });
    await this.untilDirect();
  }

  /** Runs the load, for `msMax` at most. Returns its requests per second. */
  async run({ kind, depth, area, count = 1e9 }: Load, msMax?: number): Promise<number> {
    const { stdin } = this.#process;
    // The serial line is slow, so time only the last letter.
    stdin.write(`${depth} ${area.first} ${area.bits} ${count}?`);
    await this.#answer();
    const beganMs = performance.now();
    stdin.write(kind);
    const timer = msMax === undefined ? undefined : setTimeout(() => stdin.write("s"), msMax);
    const done = await this.#answer().finally(() => clearTimeout(timer));
    return (done * 1000) / (performance.now() - beganMs);
  }

  /** Asks QEMU, not the daemon. */
  async isOnDaemon(): Promise<boolean> {
    const nodes = await this.qmp.execute("query-named-block-nodes", { flat: true });
    return nodes.some((node) => node["node-name"] === "vbd0" && /\bnbd\b/.test(node.file));
  }

  async untilDirect(): Promise<void> {
    await until("the guest uses its own disk", async () => ((await this.isOnDaemon()) ? undefined : true));
  }

  stop(): void {
    this.#process.kill("SIGKILL");
  }

  async #answer(): Promise<number> {
    const line = await within("the guest answers", this.#lines.next());
    if (line.done) throw new Error("the guest has ended");
    const [done = 0, errors] = line.value.split(" ").map(Number);
    if (errors !== 0) throw new Error(`the guest has got ${errors} I/O errors`);
    return done;
  }
}

async function makeDisk(
  path: string,
  { dataBytes, sizeBytes }: { dataBytes: number; sizeBytes: number },
): Promise<void> {
  execFileSync("gcc", [...COMPILE.split(" "), join(import.meta.dirname, "io-guest.c"), "-o", `${path}.o`]);
  execFileSync("ld", [...LINK.split(" "), `${path}.o`, "-o", `${path}.bin`], { stdio: "pipe" });
  const file = await open(path, "wx");
  try {
    for (let done = 0; done < dataBytes; done += PIECE_BYTES) await file.appendFile(randomBytes(PIECE_BYTES));
    await file.write(await readFile(`${path}.bin`), { position: 0 });
    await file.truncate(sizeBytes);
    await file.sync();
  } finally {
    await file.close();
  }
}
