/** Tests which VMs arrive through libvirt's tunnel. contract.test.ts tests the tunnel itself. */

import { expect, it } from "vitest";
import { needsTunnel } from "../../../../node/hypervisors/libvirt/migration-tunnel.ts";

it.each([
  ["<domain/>", 9, 0, false],
  ["<domain/>", 11, 3, false],
  ["<domain/>", 11, 4, true],
  ["<domain/>", 12, 0, true],
  ["<domain><genid/></domain>", 9, 0, true],
  ["<domain><metadata><genid/></metadata></domain>", 9, 0, false],
])("%s on libvirt %i.%i needs the tunnel: %s", (xml, major, minor, isNeeded) => {
  expect(needsTunnel(xml, { major, minor, micro: 0 })).toBe(isNeeded);
});
