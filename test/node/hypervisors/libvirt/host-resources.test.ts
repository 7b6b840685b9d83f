/** Tests what a host says that it lacks for a VM with pinned processors, NUMA nodes or huge pages. */

import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, it } from "vitest";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import {
  memoryLacks,
  processorLacks,
  type Resources,
  resourcesOf,
} from "../../../../node/hypervisors/libvirt/host-resources.ts";

/** A VM with 32 MiB. */
const XML = readFileSync(join(import.meta.dirname, "recorded-domain.xml"), "utf8");
const PAGES = "sys/kernel/mm/hugepages/hugepages-2048kB";
const HUGE = "<memoryBacking><hugepages/></memoryBacking>";

let root: string;

function put(path: string, text: string | number): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), `${text}\n`);
}

function having(settings: string): Resources {
  return resourcesOf(readDomain(XML.replace(/<cpu .*<\/cpu>/s, "").replace("</domain>", `${settings}$&`)));
}

beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "lv-"));
  put("sys/devices/system/cpu/online", "0-3,6");
  put("sys/devices/system/node/has_memory", "0-1");
  put("proc/meminfo", "Hugepagesize:       2048 kB");
  put("proc/mounts", "hugetlbfs /dev/hugepages hugetlbfs rw,relatime,pagesize=2M 0 0");
  for (const name of ["nr", "free"]) put(`${PAGES}/${name}_hugepages`, 16);
});

afterEach(() => rmSync(root, { recursive: true }));

it("names the processors that are not online, whichever thread is pinned to them", () => {
  const pinned = (vcpu: string, emulator: string): string[] =>
    processorLacks(
      having(`<cputune><vcpupin vcpu='0' cpuset='${vcpu}'/><emulatorpin cpuset='${emulator}'/></cputune>`),
      root,
    );
  expect(pinned("0-4,^4", "6")).toEqual([]);
  expect(pinned("2-8", "11")).toEqual([expect.stringMatching(/^the processors 4-5,7-8,11, .*it has 0-3,6/)]);
  expect(pinned("0", "0-99999999999")).toEqual([expect.stringContaining("4-5,7-16383")]);
});

it("names missing NUMA nodes, and numad", () => {
  const bound = (nodes: string): Resources =>
    having(`<numatune><memnode cellid='0' nodeset='${nodes}'/></numatune>`);
  expect(memoryLacks(bound("0-1"), { root })).toEqual([]);
  expect(memoryLacks(bound("1-2"), { root })).toEqual([
    expect.stringMatching(/^the NUMA nodes 2 \(it has 0-1/),
  ]);
  const automatic = having("<numatune><memory placement='auto'/></numatune>");
  expect(processorLacks(automatic, root)).toEqual([expect.stringContaining("numad")]);
  put("usr/bin/numad", "");
  expect(processorLacks(automatic, root)).toEqual([]);
});

it("counts only free huge pages for a guest that runs, and those that the kernel may add", () => {
  expect(memoryLacks(having(HUGE), { root, isNow: true })).toEqual([]);
  put(`${PAGES}/resv_hugepages`, 6);
  expect(memoryLacks(having(HUGE), { root })).toEqual([]);
  expect(memoryLacks(having(HUGE), { root, isNow: true })).toEqual([
    expect.stringMatching(/^16 free huge pages of 2MiB \(it has 10; `virsh allocpages 2048KiB 6 --add`/),
  ]);
  put(`${PAGES}/nr_overcommit_hugepages`, 6);
  expect(memoryLacks(having(HUGE), { root, isNow: true })).toEqual([]);
});

it("counts only the huge pages of the nodes to which the memory is bound", () => {
  const bound = (mode: string): Resources =>
    having(`${HUGE}<numatune><memory mode='${mode}' nodeset='1'/></numatune>`);
  put("sys/devices/system/node/node1/hugepages/hugepages-2048kB/nr_hugepages", 8);
  expect(memoryLacks(bound("strict"), { root })).toEqual([expect.stringContaining("NUMA nodes 1 (it has 8")]);
  expect(memoryLacks(bound("preferred"), { root })).toEqual([]);
});

it("knows the page size of each NUMA cell of the guest", () => {
  const cells = [0, 1, 2].map((id) => `<cell id='${id}' memory='${(id + 1) << 20}' unit='KiB'/>`).join("");
  const pages =
    "<page size='1048576' unit='KiB' nodeset='1'/><page size='4' unit='KiB' nodeset='2'/><page size='2048' unit='KiB'/>";
  const resources = having(
    `<cpu><numa>${cells}</numa></cpu><memoryBacking><hugepages>${pages}</hugepages></memoryBacking>`,
  );
  expect(resources.hugeMemory).toEqual([
    { bytes: 2 ** 30, pageBytes: 2 ** 21 },
    { bytes: 2 ** 31, pageBytes: 2 ** 30 },
  ]);
  expect(memoryLacks(resources, { root })).toEqual([
    expect.stringMatching(/^512 huge pages/),
    "huge pages of 1GiB",
  ]);
});

it("needs a mounted hugetlbfs, unless the memory is a memfd", () => {
  put("proc/mounts", "");
  expect(memoryLacks(having(HUGE), { root })).toEqual(["a mounted hugetlbfs for pages of 2MiB"]);
  expect(memoryLacks(having(HUGE.replace("<huge", "<source type='memfd'/>$&")), { root })).toEqual([]);
});
