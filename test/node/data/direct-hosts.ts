/** The hosts of `data-hosts.ts`, with a VM on alpha whose guest uses its disk directly. */

import { randomBytes } from "node:crypto";
import type { Attachment } from "../../../node/data/attachment/attachment.ts";
import { NbdAttachment } from "../../../node/data/attachment/nbd-attachment.ts";
import { runningDisks } from "../../../node/data/snapshot/disks.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { DirectGuest, type TrackerKind } from "../../simulation/points/direct-guest.ts";
import { type DataHosts, type HostsOptions, startHosts } from "./data-hosts.ts";

export type DirectHosts = Pick<DataHosts, "alpha" | "beta" | "gamma"> & {
  id: string;
  guest: DirectGuest;
  attachment: Attachment;
  /** Begins a write of random bytes. */
  write(block: number, count?: number): void;
  /** Starts alpha's daemon after it was stopped or killed. */
  startAlpha(): Promise<void>;
  /** Makes the next point send passes while more blocks than this are left. */
  leaveAtMost(blocks: number): void;
};

/** `hasArrived`: the VM comes from gamma with 16 blocks of data, so these have sums. */
export async function startDirectHosts({
  tracker = "qemu",
  hasArrived = false,
  vbds,
  ...options
}: HostsOptions & {
  tracker?: TrackerKind;
  hasArrived?: boolean;
  vbds?: { name: string; sizeBytes: number }[];
} = {}): Promise<DirectHosts> {
  const { alpha, beta, gamma } = await startHosts(options);
  const id = await (hasArrived ? gamma : alpha).create(vbds && { vbds });
  if (hasArrived) {
    await gamma.write(id, { block: 0, count: 16, byte: 1 });
    await gamma.migrate(id, alpha);
  }
  const guest = new DirectGuest(tracker);
  const startAlpha = (): Promise<void> =>
    alpha.start({
      attach: (domain, disks) =>
        domain.id === id ? guest.attach({ ...disks, log: NO_LOG }, () => true) : NbdAttachment.open(disks),
    });
  await alpha.stop();
  await startAlpha();
  const attachment = alpha.parts.domains.vbds.attachment(id)!;
  guest.windows = 0;
  return {
    alpha,
    beta,
    gamma,
    id,
    guest,
    attachment,
    startAlpha,
    write: (block, count = 1) =>
      guest.write(0, block * BLOCK_SIZE_BYTES, randomBytes(count * BLOCK_SIZE_BYTES)),
    leaveAtMost: (blocks) => {
      runningDisks(attachment).pace.restBytes = blocks * BLOCK_SIZE_BYTES;
    },
  };
}
