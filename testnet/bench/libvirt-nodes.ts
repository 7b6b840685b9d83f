/** Gives a QEMU the block nodes that libvirt would give it, so that `pivots` can switch them as for a domain of libvirt. */

import type { NbdVbd } from "../../node/data/attachment/nbd-attachment.ts";
import type { FormatOptions } from "../../node/hypervisors/qmp/libvirt-disks.ts";

export function formatsOf(vbds: readonly NbdVbd[]): FormatOptions {
  return new Map(vbds.map(({ name }) => [name, { discard: "unmap" }]));
}

/** QEMU's arguments for the disks, as libvirt 9.0 writes them. The guest waits for `cont`. */
export function libvirtArguments(vbds: readonly NbdVbd[]): string[] {
  const disks = vbds.flatMap(({ name, path, isQcow2 }, index) => {
    const [storage, format] = [`libvirt-${index + 1}-storage`, `libvirt-${index + 1}-format`];
    const lower = { driver: "file", filename: path, "node-name": storage, "auto-read-only": true };
    const upper = { "node-name": format, "read-only": false, file: storage };
    const driver = isQcow2 ? { driver: "qcow2", backing: null } : { driver: "raw" };
    return [
      ...["-blockdev", JSON.stringify({ ...lower, discard: "unmap" })],
      ...["-blockdev", JSON.stringify({ ...upper, ...driver, discard: "unmap" })],
      ...["-device", `virtio-blk-pci,id=disk${index}-device,drive=${format},serial=${name}`],
    ];
  });
  return [...disks, "-S"];
}
