/** Tests what `doctor` says about the settings of a LAN's bridge. */

import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { examineNetworks, type OwnNetwork } from "../../../../node/cli/doctor/networks.ts";

/** Returns the findings about `br0`, to which the network `name` is tied. */
async function foundWith(name: string, settings: Record<string, number>): Promise<string[]> {
  const root = await mkdtemp(join(tmpdir(), "doctor-networks-"));
  onTestFinished(() => rm(root, { recursive: true }));
  const folder = join(root, "sys/class/net/br0/bridge");
  await mkdir(folder, { recursive: true });
  for (const [file, value] of Object.entries(settings)) await writeFile(join(folder, file), `${value}\n`);
  const own = { hostName: "alpha", role: "tied", lan: "br0", isAlive: true };
  const network = { name, links: [], hosts: [own], own } as unknown as OwnNetwork;
  const findings = await examineNetworks([network], { root, run: async () => undefined });
  return findings.filter(({ what }) => what !== "network").map(({ found }) => found);
}

test("a bridge that filters VLANs is named, unless the network is that bridge", async () => {
  expect(await foundWith("office", { vlan_filtering: 1 })).toEqual(["br0 filters VLANs"]);
  expect(await foundWith("office", { vlan_filtering: 0 })).toEqual([]);
  expect(await foundWith("br0", { vlan_filtering: 1 })).toEqual([]);
});

test("spanning tree is named where it blocks new links and guests", async () => {
  const settings = { stp_state: 1, forward_delay: 1500 };
  expect(await foundWith("br0", settings)).toEqual(["br0 blocks each new port for 30 s"]);
  expect(await foundWith("br0", { ...settings, stp_state: 0 })).toEqual([]);
  expect(await foundWith("office", settings)).toEqual([]);
});
