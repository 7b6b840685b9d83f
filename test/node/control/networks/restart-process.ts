/**
 * Run by `host-setup.test.ts` in a network namespace of its own: `restart-process FOLDER`. Sets a network up as three
 * daemons do, one after the other. The second finds a libvirt that hangs, and the third has a new key.
 */

import { once } from "node:events";
import { createServer } from "node:net";
import { join } from "node:path";
import { HostSetup } from "../../../../node/control/networks/host/host-setup.ts";
import { interfaceCalled } from "../../../../node/system/interfaces.ts";
import type { Log } from "../../../../node/system/log.ts";
import type { Part } from "../../../../protocol/networks/records.ts";

const folder = process.argv[2]!;
/** A check of libvirt that was waited for, and has failed, shows as one more line. */
const log = { warn: (warning: string) => console.log(JSON.stringify({ warning })) } as unknown as Log;
const part: Part = {
  id: "0".repeat(32),
  definition: { name: "virbr0", createdBy: "a", createdAtMs: 0, libvirt: "default" },
  added: [],
  isAttached: true,
  domains: 0,
  wantsLinks: false,
  down: [],
};

async function start(self: string, libvirtSockets: string): Promise<void> {
  const setup = new HostSetup({ self, dataDir: folder, folder, libvirtSockets, log });
  const hasOthers = setup.hasOthers([part]);
  await setup.undoOthers([part]);
  const obstacle = await setup.bridge(part, { isThorough: true }, undefined);
  console.log(JSON.stringify({ hasOthers, obstacle, alias: interfaceCalled("virbr0")?.alias }));
}

const withoutLibvirt = join(folder, "none");
await start("first-key", withoutLibvirt);
await once(createServer().listen(join(folder, "libvirt-sock")), "listening");
await start("first-key", folder);
await start("second-key", withoutLibvirt);
// This closes the socket, which ends the virsh that waits there.
process.exit(0);
