/** Serves one file or block device as an NBD export: `sojourn nbd-serve FILE --unix PATH`. */
import { stat } from "node:fs/promises";
import { DeviceBlockStore } from "../blocks/device-block-store.ts";
import { FileBlockStore } from "../blocks/file-block-store.ts";
import { StorageError } from "../errors.ts";
import { findOpenElsewhere, isClaimed } from "../files/file-identity.ts";
import { ExportRegistry } from "./export-registry.ts";
import { type NbdAddress, type NbdLog, NbdServer } from "./server.ts";

export type ServeFileOptions = {
  path: string;
  address: NbdAddress;
  readOnly: boolean;
  /** The export's name; clients can also use the empty name. */
  exportName?: string;
  /** Only clients that give the export's name reach it, and no list shows it. */
  isSecret?: boolean;
  log?: NbdLog;
};

export type ServedFile = {
  /** The listening address, with the port that was chosen. */
  address: NbdAddress;
  sizeBytes: number;
  /** Answers the requests in flight, then closes the connections and the file. */
  stop(): Promise<void>;
};

/**
 * Opens the file and serves it. Fails with the store's errors (`STORAGE_NOT_FOUND`, …), `STORAGE_BUSY` or
 * `NBD_SOCKET_IN_USE`.
 */
export async function serveFile(options: ServeFileOptions): Promise<ServedFile> {
  const { path, readOnly, exportName: name = "", isSecret = false, log } = options;
  if (!readOnly) await refuseInUse(path);
  // After an error, opening the path as a file reports it.
  const isDevice = (await stat(path).catch(() => undefined))?.isBlockDevice() ?? false;
  const store = isDevice
    ? DeviceBlockStore.open(path, { readOnly })
    : FileBlockStore.open(path, { readOnly });
  const exports = new ExportRegistry(isSecret ? {} : { defaultName: name });
  exports.add({ name, store, readOnly, description: "", canMultiConn: true, listed: !isSecret });
  const server = new NbdServer({ exports, ...(log === undefined ? {} : { log }) });
  try {
    const address = await server.listen(options.address);
    const stop = async (): Promise<void> => {
      await exports.remove(name);
      await server.stop();
      await store.close();
    };
    return { address, sizeBytes: store.sizeBytes, stop };
  } catch (error) {
    await store.close();
    throw error;
  }
}

/** Throws if another process or the kernel uses the file. A client's writes would corrupt the disk of a running VM. */
async function refuseInUse(path: string): Promise<void> {
  const [opener] = await findOpenElsewhere(path);
  if (opener === undefined && !isClaimed(path)) return;
  const holder = opener === undefined ? "the kernel" : `process ${opener.pid} (${opener.command})`;
  throw new StorageError({ code: "STORAGE_BUSY", path, holder });
}
