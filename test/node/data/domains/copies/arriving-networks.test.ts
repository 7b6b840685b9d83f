import { beforeEach, describe, expect, it } from "vitest";
import { refuseNetworks } from "../../../../../node/data/domains/copies/arriving-networks.ts";
import type { DomainRecord } from "../../../../../storage/metadata/records.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

const MAC = "52:54:00:00:00:01";
const BACKENDS = {
  "bridge:br0": { type: "bridge", bridge: "br0" },
  "tap:tap1": { type: "tap", interface: "tap1" },
  "stream:/run/net": { type: "stream", path: "/run/net" },
  user: { type: "user" },
} as const;
type Network = keyof typeof BACKENDS;

function qemu(...networks: Network[]): { hypervisor: string; config: string } {
  const nics = networks.map((network) => ({ mac: MAC, backend: BACKENDS[network] }));
  return { hypervisor: "qemu", config: JSON.stringify({ nics }) };
}

function xen(...vifs: object[]): { hypervisor: string; config: string } {
  return { hypervisor: "xen", config: JSON.stringify({ vifs: vifs.map((vif) => ({ mac: MAC, ...vif })) }) };
}

describe("when a domain arrives from another host", () => {
  let metadata: MemoryMetadata;
  /** The reason why the source has not proved that it has the domain; undefined if it has. */
  let unprovedReason: string | undefined;
  beforeEach(() => {
    metadata = new MemoryMetadata();
    unprovedReason = undefined;
  });

  async function arrives(
    domain: { hypervisor: string; config: string },
    ...allowed: string[]
  ): Promise<void> {
    const parts = {
      metadata,
      control: { doubtOfArrival: async () => unprovedReason },
      self: "A",
      hostName: "alpha",
      ...(allowed.length > 0 && { networksAllowed: allowed }),
    };
    await refuseNetworks(parts, {
      domain: { id: "web-id", name: "web", memoryBytes: 0, vbds: [], ...domain },
      generation: 3,
      source: "B",
    });
  }

  /** Returns the networks that the destination refuses for this domain. */
  async function refused(...arrival: Parameters<typeof arrives>): Promise<unknown> {
    try {
      await arrives(...arrival);
      return [];
    } catch (error) {
      expect(error).toMatchObject({ code: "NETWORK_NOT_ALLOWED" });
      return (error as { detail: { networks: unknown } }).detail.networks;
    }
  }

  async function has(
    owner: string,
    domain: { hypervisor: string; config: string },
    id = "mail-id",
  ): Promise<void> {
    const record: DomainRecord = {
      id,
      name: "mail",
      memoryBytes: 0,
      vbds: [],
      generation: 2,
      owner,
      createdAt: 0,
      state: "stopped",
      ...domain,
    };
    await metadata.journal.commit({ domain: record });
  }

  it("an arriving domain may join any bridge or tap, but no unix socket, if the host has no list of networks", async () => {
    expect(await refused(qemu("bridge:br0", "tap:tap1", "user", "stream:/run/net"))).toEqual([
      "stream:/run/net",
    ]);
    expect(await refused(xen({ bridge: "br0", vifname: "web0" }))).toEqual([]);
  });

  it("an arriving domain may join any network of libvirt, if the host has no list of networks", async () => {
    const xml =
      "<domain><devices><interface type='network'><source network='default'/></interface></devices></domain>";
    const config = JSON.stringify({ uuid: "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001", xml });
    expect(await refused({ hypervisor: "libvirt", config })).toEqual([]);
  });

  it("a domain of libvirt may not get at its next start a network that it may not join now", async () => {
    const [xml, definition] = ["br0", "br1"].map(
      (bridge) =>
        `<domain><devices><interface type='bridge'><source bridge='${bridge}'/></interface></devices></domain>`,
    );
    const config = JSON.stringify({ uuid: "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001", xml, definition });
    expect(await refused({ hypervisor: "libvirt", config }, "bridge:br0")).toEqual(["bridge:br1"]);
  });

  it("a domain is refused if this host does not know how its hypervisor's settings name networks", async () => {
    for (const hypervisor of ["bhyve", "constructor"]) {
      const arrival = arrives({ hypervisor, config: "{}" });
      await expect(arrival).rejects.toMatchObject({ code: "HYPERVISOR_UNSUPPORTED" });
    }
  });

  it("an arriving domain may join only the networks on the host's list, if there is one", async () => {
    const all = qemu("bridge:br0", "tap:tap1", "user", "stream:/run/net");
    expect(await refused(all, "bridge:br0", "stream:/run/net")).toEqual(["tap:tap1", "user"]);
    expect(await refused(all, "bridge:br", "tap:*", "user", "stream:/run/*")).toEqual(["bridge:br0"]);
    expect(await refused(xen({ bridge: "br1", vifname: "eth0" }, {}), "bridge:xenbr*")).toEqual([
      "bridge:br1",
      "vif:eth0",
    ]);
  });

  it("an arriving domain may join a network that another domain of this host uses", async () => {
    await has("B", qemu("stream:/run/net"));
    expect(await refused(qemu("stream:/run/net"))).toEqual(["stream:/run/net"]);
    await has("A", qemu("stream:/run/net"), "news-id");
    expect(await refused(qemu("stream:/run/net"))).toEqual([]);
  });

  it("an arriving domain may join a network that it had here before, if its source proves its ownership", async () => {
    await has("B", qemu("stream:/run/net", "bridge:br0"), "web-id");
    const domain = qemu("stream:/run/net", "bridge:br0", "tap:tap1");
    expect(await refused(domain, "user")).toEqual(["tap:tap1"]);
    unprovedReason = "it shows no ownership history";
    expect(await refused(domain, "user")).toEqual(["stream:/run/net", "bridge:br0", "tap:tap1"]);
  });
});
