/**
 * Run by `host-setup.test.ts` in a network namespace of its own: `uplink-process FOLDER`. Puts an uplink into bridges
 * that Sojourn would otherwise delete or change, and prints what is left of them.
 */

import { join } from "node:path";
import { scriptName, UndoScripts } from "../../../../node/control/networks/host/undo-scripts.ts";
import { interfaceCalled, interfaceFact } from "../../../../node/system/interfaces.ts";
import { newSetup, sh, tell } from "./in-namespace.ts";
import { lan, OFFICE, viewOf } from "./parts.ts";

const part = viewOf(OFFICE, { a: {} }).parts[0]!;
const setup = newSetup();
const pass = () => setup.bridge(part, { isThorough: true }, undefined);
// A macvlan has a lower interface, as a bond or a VLAN has.
sh("ip link add name wire type veth peer name far; ip link add link wire name uplink type macvlan");

for (const port of [undefined, "far", "uplink"]) {
  await pass();
  // An earlier version has stored this script.
  const scripts = new UndoScripts(join(process.argv[2]!, "undo"));
  await scripts.write(scriptName("5-bridge", part.id), ["ip link del dev office"]);
  await pass();
  if (port !== undefined) sh(`ip link set dev ${port} master office`);
  await setup.undoOthers([]);
  const { alias, ports } = interfaceCalled("office") ?? {};
  tell({ port, alias, ports });
}

sh("ip link add name br0 type bridge stp_state 1");
for (const master of ["office", "br0"]) {
  sh(`ip link set dev uplink master ${master}`);
  const obstacle = await setup.tie({
    ...part,
    lan,
    definition: { ...OFFICE, name: "br0", libvirt: "default" },
  });
  tell({ obstacle, spanningTree: interfaceFact("br0", "bridge/stp_state") });
}
