import { describe, expect, it } from "vitest";
import { cardsOf } from "../../../node/hypervisors/cards.ts";

const MAC = "52:54:00:ab:00:01";

describe("the network cards of a VM", () => {
  it("QEMU: only those on a bridge, and none with a group address", () => {
    const nics = [
      { mac: "52-54-00-AB-00-01", backend: { type: "bridge", bridge: "office" } },
      { mac: "52:54:00:ab:00:02", backend: { type: "user" } },
      { mac: "53:54:00:ab:00:03", backend: { type: "bridge", bridge: "office" } },
    ];
    const config = JSON.stringify({ nics });
    expect(cardsOf({ hypervisor: "qemu", config })).toEqual([{ mac: MAC, network: "bridge:office" }]);
  });

  it("Xen", () => {
    const config = JSON.stringify({ kernel: "vmlinuz", vifs: [{ mac: MAC, bridge: "office" }] });
    expect(cardsOf({ hypervisor: "xen", config })).toEqual([{ mac: MAC, network: "bridge:office" }]);
  });

  it("libvirt: each card once, on a bridge or on a network of libvirt", () => {
    const xml = `<domain><devices>
      <interface type='user'><mac address='52:54:00:ab:00:03'/></interface>
      <interface type='network'><mac address='52:54:00:AB:00:01'/><source network='default'/></interface>
      <interface type='bridge'><mac address='52:54:00:ab:00:02'/><source bridge='office'/></interface>
    </devices></domain>`;
    const config = JSON.stringify({ uuid: "00000000-0000-4000-8000-000000000000", xml, definition: xml });
    expect(cardsOf({ hypervisor: "libvirt", config })).toEqual([
      { mac: MAC, network: "network:default" },
      { mac: "52:54:00:ab:00:02", network: "bridge:office" },
    ]);
  });

  it("a hypervisor of a later version has none", () => {
    expect(cardsOf({ hypervisor: "constructor", config: "{}" })).toEqual([]);
  });
});
