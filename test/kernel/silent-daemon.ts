/**
 * A daemon that serves a disk to its own kernel, and never answers a flush. It prints a line when the kernel waits
 * for the flush. At this moment the test kills it.
 */

import { VbdDevice } from "../../node/hypervisors/kernel/vbd-device.ts";
import type { Completion } from "../../storage/blocks/block-store.ts";
import { ExportRegistry } from "../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../storage/nbd/server.ts";
import { MemoryBlockStore } from "../storage/blocks/memory-block-store.ts";

const [, , domain = "", socketPath = ""] = process.argv;
const sizeBytes = 1 << 20;
const exportName = "silent";

class SilentStore extends MemoryBlockStore {
  override flush(): Completion {
    process.stdout.write("asked\n");
    return new Promise(() => {});
  }
}

const exports = new ExportRegistry();
const store = new SilentStore({ sizeBytes });
const description = "does not answer a flush";
exports.add({ name: exportName, store, readOnly: false, description, canMultiConn: true, listed: false });
await new NbdServer({ exports }).listen({ unixPath: socketPath });
const device = new VbdDevice(domain, { name: exportName, sizeBytes });
await device.createOnPlaceholder(`${socketPath}-placeholder`);
await device.ensureServed({ socketPath, exportName, sizeBytes });
