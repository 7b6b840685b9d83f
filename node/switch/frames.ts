/** Reads and makes Ethernet frames. Each begins with a virtio-net header, as on a tap. */

import { VNET_BYTES } from "./records.ts";

export const FRAME_BYTES_MIN = VNET_BYTES + 14;
export const BROADCAST = 0xffff_ffff_ffff;
/** The EtherType of RARP, and the fields of a request about an Ethernet address. */
const RARP_REQUEST = "8035000108000604" + "0003";

export function sourceOf(frame: Buffer): number {
  return frame.readUIntBE(VNET_BYTES + 6, 6);
}

/** True for a broadcast or multicast frame. */
export function isFlooded(frame: Buffer): boolean {
  return (frame[VNET_BYTES]! & 1) !== 0;
}

/** Returns a RARP request from `mac`, as hypervisors send it after a migration. Switches learn the address from it. */
export function announcement(mac: number, destination: number): Buffer {
  const frame = Buffer.alloc(VNET_BYTES + 60);
  frame.writeUIntBE(destination, VNET_BYTES, 6);
  frame.write(RARP_REQUEST, VNET_BYTES + 12, "hex");
  for (const at of [6, 22, 32]) frame.writeUIntBE(mac, VNET_BYTES + at, 6);
  return frame;
}
