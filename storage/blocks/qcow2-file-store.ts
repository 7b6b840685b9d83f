/**
 * A store over the file of a qcow2 image, tables included. The store's size is the most that the file may grow to. The
 * file is usually shorter: the rest reads as zeroes, and a write there makes the file longer.
 *
 * A write is refused if it would put a backing file or a data file into the image's header. Blocks come from other
 * hosts, and QEMU and libvirt would open any file of this host that the header names. The one exception is the
 * disk's layer.
 */

import { closeSync, fstat, fstatSync } from "node:fs";
import { promisify } from "node:util";
import { StorageError } from "../errors.ts";
import { openFile } from "../files/byte-file.ts";
import { type Completion, checkRange } from "./block-store.ts";
import { disown } from "./bulk-buffers.ts";
import { FileBlockStore } from "./file-block-store.ts";
import { layerIn } from "./qcow2-backing.ts";
import { HEAD_BYTES, headOf, otherFileIn } from "./qcow2-layout.ts";

export class Qcow2FileStore extends FileBlockStore {
  #layer: string | undefined;

  /**
   * Opens an existing file. `layer`: the name of the backing file that the VM's settings give the image. Throws
   * `STORAGE_NOT_FOUND` if there is no file.
   */
  static override open(
    path: string,
    options: { sizeBytes: number; readOnly?: boolean; layer?: string | undefined },
  ): Qcow2FileStore {
    const { sizeBytes, readOnly = false } = options;
    const fd = openFile(path, readOnly ? "r" : "r+");
    if (!fstatSync(fd).isFile()) {
      closeSync(fd);
      throw new StorageError({ code: "STORAGE_IO", operation: "open", reason: "the path is not a file" });
    }
    const store = new Qcow2FileStore(path, { fd, sizeBytes, readOnly, mayEndEarly: true });
    store.#layer = options.layer;
    return store;
  }

  override read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    if (this.mustWait(offset, target.length)) return super.read(offset, target, purpose);
    const length = this.#inFile("read", offset, target.length);
    target.fill(0, length);
    if (length > 0) return super.read(offset, target.subarray(0, length), purpose);
  }

  override write(offset: number, data: Uint8Array): Completion {
    checkRange(offset, data.length, this.sizeBytes);
    if (offset >= HEAD_BYTES) return super.write(offset, data);
    const fd = this.writableFd("write");
    // No other write to the header may come between the check and this write.
    const end = Math.max(HEAD_BYTES, offset + data.length);
    if (this.mustWait(0, end)) {
      return this.inOrder(0, end, async () => {
        const head = Buffer.alloc(HEAD_BYTES);
        await this.readBytes(0, head);
        this.#refuseOtherFile(head, offset, data);
        await this.writeBytes(offset, data);
      });
    }
    disown(data);
    this.#refuseOtherFile(headOf(fd), offset, data);
    return super.write(offset, data);
  }

  override writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    if (!this.mustWait(offset, length))
      return super.writeZeroes(offset, this.#inFile("writeZeroes", offset, length), options);
    checkRange(offset, length, this.sizeBytes);
    const fd = this.writableFd("writeZeroes");
    return this.inOrder(offset, length, async () => {
      const { size } = await this.threads.run(() => promisify(fstat)(fd));
      if (size > offset) await this.zeroBytes(offset, Math.min(length, size - offset), options);
    });
  }

  protected override roomBytes(): number {
    return Number.POSITIVE_INFINITY;
  }

  /** Throws if the header `head` would name another file after this write. Changes `head`. */
  #refuseOtherFile(head: Buffer, offset: number, data: Uint8Array): void {
    // Tolerate an unchanged backing file: an old copy names its old layer until its first block is replaced.
    const earlier = layerIn(head);
    head.set(data.subarray(0, HEAD_BYTES - offset), offset);
    const other = otherFileIn(head, layerIn(head) === earlier ? earlier : this.#layer);
    if (other === undefined) return;
    const reason = `the qcow2 image would name a ${other}, which QEMU would open on this host`;
    throw new StorageError({ code: "STORAGE_BAD_ARRIVAL", reason });
  }

  /** Returns how many bytes of the range lie within the file. Not cached, because QEMU may extend the file. */
  #inFile(operation: string, offset: number, length: number): number {
    checkRange(offset, length, this.sizeBytes);
    return Math.max(0, Math.min(length, fstatSync(this.openFd(operation)).size - offset));
  }
}
