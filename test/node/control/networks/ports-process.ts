/** Run by `host-setup.test.ts` in a network namespace. Disturbs a tied network, and prints its ports after each pass. */

import { interfaceCalled, interfaceFact } from "../../../../node/system/interfaces.ts";
import { machine, newSetup, sh, tell } from "./in-namespace.ts";
import { lan, OFFICE, viewOf } from "./parts.ts";

const TAPS = ["sj-0123abcd", "tap0", "tap1"];
const network = viewOf(OFFICE, { a: { lan } });
const part = network.parts[0]!;
let setup = newSetup();

async function pass(step: string, script: string): Promise<void> {
  sh(script);
  await setup.bridge(part, { isThorough: false }, undefined);
  await setup.tie(part);
  await setup.keepPorts(part, network, { isThorough: false });
  const placeOf = (name: string): string => {
    const { master, isUp } = interfaceCalled(name)!;
    return `${isUp && master}${interfaceFact(name, "brport/isolated") === "1" ? " isolated" : ""}`;
  };
  const mtus = ["br0", "office", TAPS[0]!].map((name) => interfaceCalled(name)!.mtu);
  tell({ step, ports: TAPS.map(placeOf), mtus: [...new Set(mtus)] });
}

const each = (command: string): string => `for tap in ${TAPS.join(" ")}; do ${command}; done`;

machine("cable", "10.1.0.1/24");
sh("ip link add br0 up type bridge; ip link set cable master br0");
await setup.bridge(part, { isThorough: false }, undefined);
sh(each("ip tuntap add $tap mode tap; ip link set $tap master office up"));
await pass("start", `for tap in ${TAPS[0]} tap1; do bridge link set dev $tap isolated on; done`);
await pass("reload", each("ip link set $tap nomaster down"));
setup = newSetup();
await pass("bridge deleted under no daemon", "ip link del office");
await pass("jumbo", "ip link set cable mtu 9000");
await pass("narrow", "ip link set cable mtu 1400");
await pass("moved on purpose", "ip link set tap0 master br0");
await setup.undoOthers([]);
tell({
  orphans: setup.ports
    .orphans([])
    .map(({ name }) => name)
    .sort(),
});
