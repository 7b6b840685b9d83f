import { expect, it } from "vitest";
import { xenCommonCpu } from "../../../../node/hypervisors/xen/common-cpu.ts";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";

const INTEL = "00000000:ffffffff -> 0000000d:756e6547:6c65746e:49656e69";
const AMD = "00000000:ffffffff -> 0000000d:68747541:444d4163:69746e65";
const OLD = [INTEL, "00000007:00000000 -> 00000000:00000801:00000000:00000000"];
const NEW = [
  INTEL,
  "00000007:00000000 -> 00000001:00000401:00000000:00000000",
  "00000007:00000001 -> 00000010:00000000:00000000:00000000",
  "0000010a -> 0000000000000001",
];

async function chosen(...hosts: string[][]) {
  const all = hosts.map((rows) =>
    xenCommonCpu({ cpuPolicy: async () => `HVM Default policy: \n  ${rows.join("\n  ")}\n` }),
  );
  const offers = await Promise.all(
    all.map(async (each, index) => ({ hostName: `h${index}`, offer: await each.offer() })),
  );
  return all[0]!.choose("{}", offers);
}

it("hides what either host lacks, and names no leaf that one lacks: Xen would not boot the VM there", async () => {
  const { settings, notes } = await chosen(NEW, OLD);
  expect(parseXenConfig(settings!).options.cpuid).toEqual([
    `0x00000007,0:eax=${"0".repeat(32)}`,
    `0x00000007,0:ebx=${"x".repeat(20)}00${"x".repeat(10)}`,
  ]);
  expect(notes).toEqual([
    expect.stringMatching(/^hidden.*invpcid.*rtm/),
    expect.stringMatching(/^cannot be hidden.*bit 0 of msr/),
  ]);
});

it("shows a mitigation that any host needs, and names those that xl cannot show", async () => {
  const host = (edx: string, msr: string): string[] => [
    INTEL,
    `00000007:00000000 -> 00000000:00000000:00000000:${edx}`,
    `0000010a -> 00000000${msr}`,
  ];
  const { settings, notes } = await chosen(host("00000000", "00000000"), host("00000410", "00020000"));
  expect(parseXenConfig(settings!).options.cpuid).toEqual([`0x00000007,0:edx=${"x".repeat(21)}1xxxxx0xxxx`]);
  expect(notes).toEqual([
    "hidden from the guest: bit 4 of 00000007:edx",
    expect.stringMatching(/mitigations.*: fb-clear$/),
  ]);
});

it("hides nothing among equal hosts, and refuses two vendors", async () => {
  expect((await chosen(NEW, NEW)).settings).toBe('{"options":{"cpuid":null}}');
  await expect(chosen(NEW, [AMD])).rejects.toThrow("h0: GenuineIntel, h1: AuthenticAMD");
});
