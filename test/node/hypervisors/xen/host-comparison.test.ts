import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import {
  differencesHere,
  memoryDifferences,
  NEEDS_WHEN_OFF,
  needsOf,
} from "../../../../node/hypervisors/xen/host-comparison.ts";

type Words = { ecx: string; ebx: string; first?: string; xsave?: string; msr?: string };
const INTEL = "0000000d:756e6547:6c65746e:49656e69";
const AMD = "0000000d:68747541:444d4163:69746e65";

/** The output of `xen-cpuid --policy` in Xen 4.17, without the parts that do not matter here. */
function policy(
  name: string,
  { ecx, ebx, first = INTEL, xsave = "0000000f", msr = "0000000000000021" }: Words,
): string {
  return `${name} policy: 30 leaves, 3 MSRs
 CPUID:
  leaf     subleaf  -> eax      ebx      ecx      edx     
  00000000:ffffffff -> ${first}
  00000001:ffffffff -> 000206a7:00010800:${ecx}:1fc9cbf5
  00000007:00000000 -> 00000000:${ebx}:00000000:9c000000
  0000000d:00000001 -> ${xsave}:00000000:00000000:00000000
 MSRs:
  index    -> value           
  000000ce -> 0000000080000000
  0000010a -> ${msr}
`;
}
const OLD = { ecx: "07f83223", ebx: "00000000" };
const NEW: Words = { ecx: "fffa3223", ebx: "d19f07a9" };

function xlOf({ xen = "4.17", guest = NEW, possible = NEW }): Parameters<typeof needsOf>[0] {
  const [xen_major, xen_minor] = xen.split(".");
  const all = [
    policy("Raw", NEW),
    policy("PV Max", NEW),
    policy("HVM Max", possible),
    policy("HVM Default", OLD),
  ];
  return {
    info: async () => ({ xen_major, xen_minor }),
    cpuPolicy: async (domid) => (domid === undefined ? all.join("") : policy(`VM ${domid}`, guest)),
  };
}

let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-hosts-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

async function differ(there: Parameters<typeof xlOf>[0], config: object = {}, here = {}): Promise<string[]> {
  const needs = await needsOf(xlOf(here), 3);
  const host = { xl: "xl", kernelFolder: folder, configFolder: folder };
  const parts = { xl: xlOf(there), host, networkFolder: folder };
  const differences = await differencesHere(parts, { config: JSON.stringify(config) }, needs);
  return differences.map(({ text, isFatal }) => `${isFatal ? "fatal: " : ""}${text}`);
}

test("a Xen host that is equal or newer has no difference that matters to a domain", async () => {
  expect(await differ({})).toEqual([]);
  expect(await differ({ xen: "4.20" }, {}, { guest: OLD })).toEqual([]);
});

test("a Xen host whose processor lacks instructions of the guest is reported with their names", async () => {
  expect(await differ({ possible: OLD })).toEqual([
    expect.stringMatching(
      /^fatal: its processor lacks .*avx.*avx2, .*avx512f.* more, which the guest has seen.*--force-cpu/,
    ),
  ]);
});

test("a Xen host with an older Xen is reported, and 4.9 is older than 4.17", async () => {
  expect(await differ({ xen: "4.9" })).toEqual([
    expect.stringMatching(/^its Xen is 4\.9, and one older than 4\.17/),
  ]);
});

test("a missing bridge keeps a domain from a Xen host; missing files matter only at the next boot", async () => {
  const vif = { mac: "00:16:3e:00:00:01" };
  const config = {
    type: "hvm",
    kernel: "vmlinuz",
    initrd: "initrd",
    cdroms: [{ vdev: "hdc", image: "a.iso" }],
    vifs: [
      { ...vif, bridge: "lan" },
      { ...vif, bridge: "ovs0.12:13" },
      { ...vif, bridge: "xenbr0" },
    ],
  };
  expect(await differ({}, config)).toEqual([
    ...["lan", "ovs0.12:13", "xenbr0"].map(
      (bridge) => `fatal: it has no bridge ${bridge} for the VM's network card`,
    ),
    `it has no ${join(folder, "vmlinuz")}, which the VM's next boot needs`,
    `it has no ${join(folder, "initrd")}, which the VM's next boot needs`,
    "it has no a.iso: the CD-ROM drive hdc will be empty there",
  ]);
  for (const name of ["vmlinuz", "initrd", "a.iso", "lan", "ovs0"]) writeFileSync(join(folder, name), "");
  // If the bridge xenbr0 is missing, Xen's script uses eth0 instead, provided that eth0 is a bridge.
  mkdirSync(join(folder, "eth0", "bridge"), { recursive: true });
  expect(await differ({}, config)).toEqual([]);
});

test("Xen hosts whose tools say nothing of processors are compared in everything else", async () => {
  const silent = { ...xlOf({}), cpuPolicy: async () => "" };
  const needs = await needsOf(silent, 3);
  const host = { xl: "xl", kernelFolder: folder, configFolder: folder };
  expect(await differencesHere({ xl: xlOf({}), host }, { config: "{}" }, needs)).toEqual([]);
  expect(await differencesHere({ xl: silent, host }, { config: "{}" }, await needsOf(xlOf({}), 3))).toEqual(
    [],
  );
});

test.each([
  [{ first: AMD }, "is AuthenticAMD, and the guest has booted on GenuineIntel"],
  [{ first: INTEL.replace("d", "b") }, "lacks the CPUID leaves up to 0000000d"],
  [{ ebx: "d19f03a9" }, "lacks invpcid, which"],
  [{ xsave: "00000007" }, "lacks xsaves, which"],
  [{ msr: "0000000000000001" }, "lacks bit 5 of msr-0000010a:eax, which"],
])("a processor with %j is refused", async (words, text) => {
  expect(await differ({ possible: { ...NEW, ...words } })).toEqual([
    expect.stringContaining(`fatal: its processor ${text}`),
  ]);
});

test("a processor without a flaw of the present one is accepted", async () => {
  const flawed = { ...NEW, msr: "0000000000080025" };
  expect(await differ({}, {}, { guest: flawed, possible: flawed })).toEqual([]);
});

test("an equal processor is accepted, whatever the guest was shown", async () => {
  const guest = { ...NEW, first: AMD.replace("d", "f") };
  expect(await differ({ possible: OLD }, {}, { guest, possible: OLD })).toEqual([]);
});

test("with --force-cpu, a lesser processor is only a warning", async () => {
  const here = {
    xl: xlOf({ possible: OLD }),
    host: { xl: "xl", kernelFolder: folder, configFolder: folder },
  };
  const needs = await needsOf(xlOf({}), 3, { forceCpu: true });
  expect(await differencesHere(here, { config: "{}" }, needs)).toMatchObject([{ isFatal: false }]);
});

test("a VM that is off needs its bridges, and a Xen that knows its VLAN", async () => {
  const config = JSON.stringify({ vifs: [{ mac: "00:16:3e:00:00:01", bridge: "lan", vlan: "20" }] });
  const host = { xl: "xl", kernelFolder: folder, configFolder: folder };
  const on = (xen: string) =>
    differencesHere(
      { xl: xlOf({ xen, possible: OLD }), host, networkFolder: folder },
      { config },
      NEEDS_WHEN_OFF,
    );
  const noScript = { text: expect.stringContaining("ignore vlan=20"), isFatal: true };
  expect(await on("4.17")).toEqual([
    { text: expect.stringContaining("no bridge lan"), isFatal: true },
    { text: expect.stringContaining("would ignore the VM's setting vlan"), isFatal: true },
    noScript,
  ]);
  writeFileSync(join(folder, "lan"), "");
  expect(await on("4.20")).toEqual([noScript]);
});

test.each([
  [{ target: 1024, present: 1025, free: 1035 }, undefined],
  [{ target: 1024, present: 1024, free: 1034 }, "with its balloon and Xen's tables"],
  [{ target: 2048, present: 2048, free: 1500 }, "the guest needs 2GiB"],
  [{ target: 512, present: 1024, free: 4096 }, "only its target of 512MiB"],
])("a guest's balloon counts: %j", async ({ target, present, free }, text) => {
  const mib = 2 ** 20;
  const domain = { memoryBytes: 1024 * mib, config: '{"options":{"maxmem":2048}}' };
  const needs = await needsOf(xlOf({}), 3, {
    balloon: { targetBytes: target * mib, presentBytes: present * mib },
  });
  expect(memoryDifferences(domain, needs, free * mib)).toEqual(
    text === undefined ? [] : [{ text: expect.stringContaining(text), isFatal: true }],
  );
});
