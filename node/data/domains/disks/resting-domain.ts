/** Opens the disks of a VM that is off, so that a migration can read them. */

import { dropDeviceCaches } from "../../../../storage/files/page-cache.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { isOff } from "../../../hypervisors/hypervisor.ts";
import { CopyAttachment } from "../../attachment/copy-attachment.ts";
import { RestingAttachment } from "../../attachment/resting-attachment.ts";
import type { HostDomains } from "../host-domains.ts";
import { withFormats } from "./qcow2-vbds.ts";
import { changeOf, identified } from "./vbd-identity.ts";

/** Opens the disks of a VM that is off, for reading. The caller holds the VM's lock. */
export async function openResting(domains: HostDomains, record: DomainRecord): Promise<RestingAttachment> {
  await domains.vbds.gate.refuseForeignDevices(await domains.vbds.vbdsOf(record));
  const { written, untrusted } = await domains.writesNow(record);
  // The disks were just closed cleanly, so their records normally have the files' identity already.
  const vbds = await Promise.all(
    (await domains.vbds.vbdsOf(record)).map((vbd) => (vbd.identity === undefined ? identified(vbd) : vbd)),
  );
  await dropDeviceCaches(vbds.map(({ path }) => path));
  domains.vbds.noteFiles(record, vbds);
  // The VM leaves with what these files hold, so they are its old copy afterwards, even if a user has replaced one.
  await domains.vbds.gate.accept(vbds);
  return new RestingAttachment(CopyAttachment.open(withFormats(record, vbds)), {
    generation: record.generation,
    writes: written.map((blocks, vbd) => {
      const untrustedReason = untrusted[vbd];
      return untrustedReason === undefined
        ? { written: blocks }
        : { written: blocks, untrusted: untrustedReason };
    }),
    refuseChanged: async () => {
      const { state } = await domains.hypervisor(record.hypervisor).status(record.id);
      if (!isOff(state)) throw new Error("another program has started the VM while its disks were copied");
      for (const vbd of vbds) {
        const change = await changeOf(vbd);
        if (change !== undefined) throw new Error(`disk ${vbd.name} changed while it was copied: ${change}`);
      }
    },
  });
}
