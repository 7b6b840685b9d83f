/**
 * Run by `host-setup.test.ts` in a network namespace of its own: `own-bridge-process FOLDER`. Deletes a host's own
 * bridge between two passes, and prints what each pass has found.
 */

import { execFileSync } from "node:child_process";
import { HostSetup } from "../../../../node/control/networks/host/host-setup.ts";
import { interfaceCalled } from "../../../../node/system/interfaces.ts";
import type { Log } from "../../../../node/system/log.ts";
import type { Obstacle, Part } from "../../../../protocol/networks/records.ts";

const folder = process.argv[2]!;
const log = console as unknown as Log;
const setup = new HostSetup({ self: "b", dataDir: folder, folder, libvirtSockets: folder, log });
const part: Part = {
  id: "0".repeat(32),
  definition: { name: "br0", createdBy: "a", createdAtMs: 0 },
  added: [],
  isAttached: false,
  domains: 0,
  wantsLinks: false,
  down: [],
};
let obstacle: Obstacle | undefined;

async function pass(isAttached: boolean): Promise<void> {
  obstacle = await setup.bridge({ ...part, isAttached }, { isThorough: true }, obstacle);
  console.log(JSON.stringify({ reason: obstacle?.reason, alias: interfaceCalled("br0")?.alias }));
}

execFileSync("ip", ["link", "add", "br0", "type", "bridge"]);
for (const createdBy of ["a", "b"]) {
  const definition = { ...part.definition, createdBy };
  const { remedy } = (await setup.bridge({ ...part, definition }, { isThorough: true }, undefined))!;
  console.log(JSON.stringify({ commands: remedy.match(/sojourn [^`]*/g) }));
}
await pass(false);
execFileSync("ip", ["link", "del", "br0"]);
await pass(false);
await pass(false);
await pass(true);
