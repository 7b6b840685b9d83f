/**
 * A virtual disk on a block device (a logical volume, a physical disk, a loop device).
 *
 * A trim punches a hole with `fallocate`. Either this frees the space, which then reads as zero, or it is refused and
 * changes nothing. The discard `ioctl` frees space on more devices, but some of these read as arbitrary data
 * afterwards, and the copies on two hosts would differ.
 *
 * A device punches holes only if it can discard, and has a command to write zeroes. Thin volumes lack that command:
 * see device-zeroes.ts.
 */

import { closeSync, fstatSync } from "node:fs";
import { StorageError } from "../errors.ts";
import { openFile } from "../files/byte-file.ts";
import { deviceNumberOf, queueSettingOf, readSysfs, sysfsOfNumber } from "../files/device-number.ts";
import { isThinVolume } from "../files/lower-layers.ts";
import { sizeOfDescriptor } from "../files/path-size.ts";
import { poolZeroes } from "../files/thin-pool.ts";
import { type Completion, checkRange, type Extent } from "./block-store.ts";
import { DeviceZeroes } from "./device-zeroes.ts";
import { FdBlockStore } from "./fd-block-store.ts";

/** Alignment for `fallocate`. A multiple of every device's logical block size. */
const ALLOCATION_UNIT_BYTES = 4096;

export class DeviceBlockStore extends FdBlockStore {
  readonly path: string;
  readonly #punchesHoles: boolean;
  /** The operator's thin volumes keep the chunks that they have. Only those that Sojourn has created give them back. */
  readonly #isOwnThinVolume: boolean;
  /** The device's folder in sysfs, if it is a thin volume. */
  readonly #thinVolume: string | undefined;
  #poolZeroes: Promise<boolean | undefined> | undefined;
  #zeroes: DeviceZeroes | undefined;

  private constructor(path: string, options: { fd: number; sizeBytes: number; readOnly: boolean }) {
    super({ ...options, allocationUnitBytes: ALLOCATION_UNIT_BYTES });
    this.path = path;
    const sysfs = sysfsOfNumber(deviceNumberOf(fstatSync(options.fd).rdev));
    this.#punchesHoles = ["write_zeroes_max_bytes", "discard_max_bytes"].every(
      (limit) => queueSettingOf(sysfs, limit) !== "0",
    );
    this.#thinVolume = isThinVolume(sysfs) ? sysfs : undefined;
    // The mapper's name is GROUP-VOLUME, with each hyphen of the two names doubled.
    this.#isOwnThinVolume =
      this.#thinVolume !== undefined && /[^-]-sojourn--/.test(readSysfs(`${sysfs}/dm/name`) ?? "");
  }

  /**
   * Opens an existing device, or a file as if it were one. With `sizeBytes`, a larger device is accepted (logical
   * volumes are rounded up) and its rest is left alone; a smaller one throws `STORAGE_SIZE_MISMATCH`.
   */
  static open(path: string, options: { sizeBytes?: number; readOnly?: boolean } = {}): DeviceBlockStore {
    const readOnly = options.readOnly ?? false;
    const fd = openFile(path, readOnly ? "r" : "r+");
    try {
      const deviceBytes = sizeOfDescriptor(fd);
      const sizeBytes = options.sizeBytes ?? deviceBytes;
      if (sizeBytes > deviceBytes) {
        throw new StorageError({
          code: "STORAGE_SIZE_MISMATCH",
          path,
          sizeBytes: deviceBytes,
          expectedBytes: sizeBytes,
        });
      }
      return new DeviceBlockStore(path, { fd, sizeBytes, readOnly });
    } catch (error) {
      closeSync(fd);
      throw error;
    }
  }

  override writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    if (!options.mayUnmap || (this.#punchesHoles && this.mayFree))
      return super.writeZeroes(offset, length, options);
    checkRange(offset, length, this.sizeBytes);
    const fd = this.writableFd("writeZeroes");
    const device = { fd, threads: this.threads, write: this.writeBytes.bind(this) };
    const zeroes = (this.#zeroes ??= new DeviceZeroes(device, { mayDiscard: this.#isOwnThinVolume }));
    return this.inOrder(offset, length, async () => {
      if (await this.keepsZeroes()) await zeroes.zero(offset, length);
      else await this.zeroBytes(offset, length, { mayUnmap: false });
    });
  }

  async keepsZeroes(): Promise<boolean> {
    if (this.#thinVolume === undefined) return true;
    // Sojourn creates volumes only in pools that zero.
    return (await (this.#poolZeroes ??= poolZeroes(this.#thinVolume))) ?? this.#isOwnThinVolume;
  }

  override trim(offset: number, length: number): Completion {
    if (this.#punchesHoles) return super.trim(offset, length);
    // Do not even try: the kernel drops the range's unwritten pages before it refuses the hole.
    checkRange(offset, length, this.sizeBytes);
    this.writableFd("trim");
  }

  override async close(): Promise<void> {
    await super.close();
    const zeroes = this.#zeroes;
    this.#zeroes = undefined;
    await zeroes?.close();
  }

  /** Always undefined, because a device does not record which of its blocks were written. */
  extents(offset: number, length: number): readonly Extent[] | undefined {
    checkRange(offset, length, this.sizeBytes);
    this.openFd("extents");
    return undefined;
  }
}
