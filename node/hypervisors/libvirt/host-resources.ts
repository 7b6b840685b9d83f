/** Compares the processors, NUMA nodes and huge pages that a VM's XML asks for with those of this host. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import { formatSize } from "../../system/sizes.ts";
import type { LibvirtDomain } from "./domain-xml.ts";
import { attributeAt, elementsAt, textAt, type XmlTree } from "./xml.ts";

const KIB = 1024;
/** libvirt accepts this as a huge page size, but then uses ordinary pages. */
const SMALL_PAGE_BYTES = 4096;
/** libvirt's own limit for the number of a processor or a node. */
const NUMBER_MAX = 16_383;
const PROCESSORS = "sys/devices/system/cpu/online";
const NODES = "sys/devices/system/node";

/** `bytes` of a guest's memory are in huge pages. `pageBytes`: their size; missing for the host's default size. */
const HugeMemory = z.object({ bytes: z.number(), pageBytes: z.number().optional() });
type HugeMemory = z.infer<typeof HugeMemory>;

/**
 * The host resources that a VM needs. `cpuSets` and `nodeSets` use libvirt's syntax, such as `0-3,^2`. `strictNodes`:
 * the only NUMA nodes from which it may get memory.
 */
export const Resources = z.object({
  cpuSets: z.array(z.string()),
  nodeSets: z.array(z.string()),
  strictNodes: z.string().optional(),
  hugeMemory: z.array(HugeMemory),
  needsNumad: z.boolean(),
  needsHugeMount: z.boolean(),
});
export type Resources = z.infer<typeof Resources>;

export function resourcesOf({ element: domain, memoryBytes }: LibvirtDomain): Resources {
  const pinned = [...elementsAt(domain, "vcpu"), ...elementsAt(domain, "cputune").flatMap(childrenOf)];
  const bound = elementsAt(domain, "numatune").flatMap(childrenOf);
  const { mode = "strict", nodeset } = elementsAt(domain, "numatune", "memory")[0]?.attributes ?? {};
  return {
    cpuSets: [...new Set(pinned.flatMap(({ attributes }) => attributes.cpuset ?? []))],
    nodeSets: [...new Set(bound.flatMap(({ attributes }) => attributes.nodeset ?? []))],
    ...(mode === "strict" && nodeset !== undefined && { strictNodes: nodeset }),
    hugeMemory: hugeMemoryOf(domain, memoryBytes),
    needsNumad: [...pinned, ...bound].some(({ attributes }) => attributes.placement === "auto"),
    needsHugeMount: attributeAt(domain, "type", "memoryBacking", "source") !== "memfd",
  };
}

function childrenOf({ children }: XmlTree): readonly XmlTree[] {
  return children;
}

/** A `<page>` applies to the guest NUMA cells that it lists. Without a list, it applies to all remaining cells. */
function hugeMemoryOf(domain: XmlTree, memoryBytes: number): HugeMemory[] {
  const [hugepages] = elementsAt(domain, "memoryBacking", "hugepages");
  if (hugepages === undefined) return [];
  if (hugepages.children.length === 0) return [{ bytes: memoryBytes }];
  // libvirt prints all these sizes in KiB.
  const cells = elementsAt(domain, "cpu", "numa", "cell").map(({ attributes }, index) => ({
    id: Number(attributes.id ?? index),
    bytes: Number(attributes.memory) * KIB,
  }));
  const modules = elementsAt(domain, "devices", "memory", "target").map((target) => ({
    id: Number(textAt(target, "node")),
    bytes: Number(textAt(target, "size")) * KIB,
  }));
  const pages = hugepages.children.map(({ attributes }) => attributes);
  return (cells.length > 0 ? [...cells, ...modules] : [{ id: 0, bytes: memoryBytes }]).flatMap(
    ({ id, bytes }) => {
      const page =
        pages.find(({ nodeset = "" }) => numbersOf(nodeset).includes(id)) ??
        pages.find(({ nodeset }) => nodeset === undefined);
      const pageBytes = Number(page?.size) * KIB;
      return pageBytes > SMALL_PAGE_BYTES && bytes > 0 ? [{ bytes, pageBytes }] : [];
    },
  );
}

/** Reports pinned CPUs that do not exist on this host. */
export function processorLacks({ cpuSets, needsNumad }: Resources, root = "/"): string[] {
  const online = textOf(root, PROCESSORS);
  const missing = missingFrom(online, cpuSets);
  const lacks: string[] = [];
  if (missing !== "")
    lacks.push(
      `the processors ${missing}, to which the VM is pinned (it has ${online}; \`virsh edit\` at the source changes cpuset, \`virsh vcpupin\` also while the guest runs)`,
    );
  if (needsNumad && !["usr/bin/numad", "usr/sbin/numad"].some((path) => existsSync(join(root, path))))
    lacks.push("numad, for placement='auto' (package numad)");
  return lacks;
}

/**
 * Says which NUMA nodes and huge pages this host lacks. With `isNow`, the guest needs its huge pages at once, so those
 * that other guests use do not count.
 */
export function memoryLacks(resources: Resources, { root = "/", isNow = false } = {}): string[] {
  const nodes = textOf(root, join(NODES, "has_memory"));
  const missing = missingFrom(nodes, resources.nodeSets);
  if (missing !== "")
    return [
      `the NUMA nodes ${missing} (it has ${nodes || "none"}; \`virsh edit\` at the source changes <numatune>)`,
    ];
  const defaultBytes = Number(/^Hugepagesize:\s+(\d+)/m.exec(textOf(root, "proc/meminfo"))?.[1] ?? 0) * KIB;
  const sizes = Map.groupBy(resources.hugeMemory, ({ pageBytes = defaultBytes }) => pageBytes);
  return [...sizes].flatMap(([pageBytes, parts]) => {
    const folder = `hugepages/hugepages-${pageBytes / KIB}kB`;
    const size = pageBytes === 0 ? "any size" : formatSize(pageBytes);
    if (!existsSync(join(root, "sys/kernel/mm", folder))) return [`huge pages of ${size}`];
    const needed = parts.reduce((sum, { bytes }) => sum + Math.ceil(bytes / pageBytes), 0);
    const { strictNodes } = resources;
    const found = pagesIn(folder, { root, isNow, strictNodes });
    const where = strictNodes === undefined ? "" : ` on the NUMA nodes ${strictNodes}`;
    if (found < needed)
      return [
        `${needed} ${isNow ? "free " : ""}huge pages of ${size}${where} (it has ${found}; ${toType`virsh allocpages ${`${pageBytes / KIB}KiB`} ${needed - found} --add`} there adds the others)`,
      ];
    const isMounted = hugeMountsOf(root, defaultBytes).includes(pageBytes);
    return isMounted || !resources.needsHugeMount ? [] : [`a mounted hugetlbfs for pages of ${size}`];
  });
}

/** Counts the huge pages of one size that a guest could get, including those that the kernel may add on demand. */
function pagesIn(
  folder: string,
  { root, isNow, strictNodes }: { root: string; isNow: boolean; strictNodes: string | undefined },
): number {
  const count = (place: string, name: string): number =>
    Number(textOf(root, join(place, folder, `${name}_hugepages`)));
  const ofHost = (name: string): number => count("sys/kernel/mm", name);
  const onDemand = Math.max(0, ofHost("nr_overcommit") - ofHost("surplus"));
  const inAll = isNow ? ofHost("free") - ofHost("resv") : ofHost("nr");
  if (strictNodes === undefined) return inAll + onDemand;
  const perNode = numbersOf(strictNodes).map((id) => count(join(NODES, `node${id}`), isNow ? "free" : "nr"));
  const onNodes = perNode.reduce((sum, pages) => sum + pages, 0);
  return Math.min(inAll, onNodes) + onDemand;
}

/** Returns the page sizes of the mounted file systems for huge pages. */
function hugeMountsOf(root: string, defaultBytes: number): number[] {
  return [...textOf(root, "proc/mounts").matchAll(/^\S+ \S+ hugetlbfs (\S+)/gm)].map(([, options]) => {
    const [, number, unit = ""] = /pagesize=(\d+)([KMG])/.exec(options!) ?? [];
    return number === undefined ? defaultBytes : Number(number) * KIB ** ("KMG".indexOf(unit) + 1);
  });
}

/** Returns the numbers in `sets` that `present` lacks, such as `4-7,9`; "" if there are none. */
function missingFrom(present: string, sets: readonly string[]): string {
  const missing = new Set(sets.flatMap(numbersOf));
  for (const number of numbersOf(present)) missing.delete(number);
  const sorted = [...missing].sort((one, other) => one - other);
  const lasts = sorted.filter((number) => !missing.has(number + 1));
  return sorted
    .filter((number) => !missing.has(number - 1))
    .map((first, index) => (first === lasts[index] ? first : `${first}-${lasts[index]}`))
    .join(",");
}

function numbersOf(set: string): number[] {
  const has = new Uint8Array(NUMBER_MAX + 1);
  for (const [, not, first, last = first] of set.matchAll(/(\^?)\s*(\d+)(?:\s*-\s*(\d+))?/g))
    has.fill(not ? 0 : 1, Math.min(Number(first), NUMBER_MAX), Math.min(Number(last), NUMBER_MAX) + 1);
  return [...has.keys()].filter((number) => has[number] === 1);
}

/** Returns "" for a file that this kernel does not have. */
function textOf(root: string, path: string): string {
  return existsSync(join(root, path)) ? readFileSync(join(root, path), "latin1").trim() : "";
}
