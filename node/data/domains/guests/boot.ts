/** Starts a VM so that its disk I/O goes through our NBD exports. A VM that runs already is moved to them. */

import { messageOf } from "../../../../protocol/errors.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { type DomainSpec, type Hypervisor, hasEnded } from "../../../hypervisors/hypervisor.ts";
import type { Attachment } from "../../attachment/attachment.ts";

/**
 * True if another program, not Sojourn, starts the VM's process whenever it has ended. That holds only until the VM's
 * first migration. From then on Sojourn starts the process: the VM's config then comes from another host, and must not
 * choose the sockets that this host connects to.
 */
export function isTheirs(
  hypervisor: Hypervisor,
  { generation, config }: Pick<DomainRecord, "generation" | "config">,
): boolean {
  return generation === 1 && (hypervisor.adoption?.adopts(config) ?? false);
}

/**
 * Starts the VM, or takes over one that runs already. Throws HYPERVISOR_FAILED if a running VM cannot be moved to our
 * exports; it then runs on as before.
 */
export async function boot(
  hypervisor: Hypervisor,
  { record, spec, attachment }: { record: DomainRecord; spec: DomainSpec; attachment: Attachment },
): Promise<void> {
  // Only `takeOver` adopts a libvirt domain. Just start it here, so that a failed start does not disown it (see below).
  if (hypervisor.manager !== undefined || !isTheirs(hypervisor, record))
    return attachment.whileBooting(() => hypervisor.start(spec));
  await hypervisor.adoption?.adopt(spec);
  try {
    await moveToExports(attachment);
  } catch (error) {
    // Our exports would track the VM's writes. Without them, give the VM back to the program that started it, and do
    // not end it.
    await hypervisor.adoption?.disown(spec.id);
    throw error;
  }
}

/**
 * Takes over a new VM that another program manages all the time. Returns false if the VM is off: it stays off, and its
 * disks stay closed. If this rejects, the caller must disown the VM.
 */
export async function takeOver(
  hypervisor: Hypervisor,
  { spec, open }: { spec: DomainSpec; open(): Promise<Attachment> },
): Promise<boolean> {
  await hypervisor.adoption?.adopt(spec);
  if (hasEnded(await hypervisor.status(spec.id))) return false;
  await moveToExports(await open());
  return true;
}

async function moveToExports(attachment: Attachment): Promise<void> {
  try {
    await attachment.beginWindow();
  } catch (cause) {
    const reason = `its disks cannot be taken over: ${messageOf(cause)}`;
    throw new NodeError("HYPERVISOR_FAILED", { reason }, { cause });
  }
}
