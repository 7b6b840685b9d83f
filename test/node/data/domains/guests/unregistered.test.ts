import { expect, test } from "vitest";
import { unregisteredVms } from "../../../../../node/data/domains/guests/unregistered.ts";
import type { Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import type { Metadata } from "../../../../../storage/metadata/metadata.ts";

const RECORDS = [
  { id: "1", hypervisor: "xen", state: "running" },
  { id: "2", hypervisor: "xen", state: "gone" },
];
const metadata = { domains: { list: async () => RECORDS } } as unknown as Metadata;

test("a guest without a record is unregistered, and a hypervisor that hangs does not hold up the answer", async () => {
  const guests = ["1", "2", "3"].map((uuid) => ({ uuid, name: `vm${uuid}` }));
  const hypervisors = [
    { kind: "xen", liveImport: { listVms: async () => guests } },
    { kind: "libvirt", manager: { listVms: () => new Promise(() => {}) } },
  ] as unknown as Hypervisor[];
  expect((await unregisteredVms(metadata, hypervisors)).map(({ name }) => name)).toEqual(["vm2", "vm3"]);
});
