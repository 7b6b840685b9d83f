/**
 * Reads the configuration with which xl runs a guest, and compares it with the VM that `create --from-xl` has read from
 * a file. The file may have been edited since the guest's boot, and the guest may have got other devices.
 */

import { z } from "zod";
import { quietly } from "../../../protocol/errors.ts";
import { nodeOfPath } from "../../../storage/files/file-identity.ts";
import { processFailed } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { DEFAULT_BRIDGE, largestBytes, networkOf, parseXenConfig, vdevOf, type XenConfig } from "./config.ts";
import { placeOf } from "./xl-config.ts";

const KIB = 1024;

/** libxl leaves out fields that have their default value. */
const RunningConfig = z.looseObject({
  c_info: z.looseObject({ type: z.string() }),
  b_info: z.looseObject({ max_vcpus: z.int().default(1), max_memkb: z.int(), target_memkb: z.int() }),
  disks: z
    .array(
      z.object({
        pdev_path: z.string().default(""),
        vdev: z.string(),
        format: z.string().default("raw"),
        readwrite: z.int().default(0),
        is_cdrom: z.int().default(0),
      }),
    )
    .default([]),
  nics: z
    .array(
      z.looseObject({
        mac: z.string(),
        bridge: z.string().default(DEFAULT_BRIDGE),
        vlan: z.string().exactOptional(),
        ifname: z.string().exactOptional(),
      }),
    )
    .default([]),
});
export type RunningConfig = z.infer<typeof RunningConfig>;

/** Reads the output of `xl list --long DOMID`, or the head of a stream. Throws HYPERVISOR_PROCESS_FAILED. */
export function parseRunningConfig(text: string): RunningConfig {
  const value: unknown = quietly(() => JSON.parse(text.replace(/\0+$/, "")));
  const { data } = RunningConfig.safeParse(Array.isArray(value) ? value[0]?.config : value);
  if (data !== undefined) return data;
  throw processFailed("`xl list --long` does not print the guest's configuration as JSON");
}

/** Says why the guest cannot go on as the VM in `spec`. Undefined if it can. */
export function mismatchOf(running: RunningConfig, spec: DomainSpec): string | undefined {
  const config = parseXenConfig(spec.config);
  const { c_info, b_info, nics } = running;
  if (c_info.type !== config.type) return `it runs as type ${c_info.type}, and would become ${config.type}`;
  const cardsOf = (cards: readonly { mac: string; bridge: string; vlan?: string }[]): string =>
    cards
      .map((card) => `${card.mac} on ${networkOf(card)}`)
      .toSorted()
      .join(", ") || "none";
  const compared = [
    ["largest number of vCPUs is", b_info.max_vcpus, config.options.maxvcpus ?? config.cpus],
    ["largest memory in MiB is", b_info.max_memkb / KIB, largestBytes(spec.memoryBytes, config) / KIB / KIB],
    ["network cards are", cardsOf(nics), cardsOf(config.vifs)],
  ];
  const [what, present, written] = compared.find(([, present, written]) => present !== written) ?? [];
  if (what !== undefined) return `its ${what} ${present}, and the file says ${written}`;
  const vifname = nics.find(({ ifname }) => ifname !== undefined)?.ifname;
  if (vifname !== undefined)
    return `its network card has vifname=${vifname}, which cannot exist twice on a host`;
  return diskMismatchOf(running, spec, config);
}

function diskMismatchOf({ disks }: RunningConfig, spec: DomainSpec, config: XenConfig): string | undefined {
  const vdevs = spec.vbds.map((_, index) => vdevOf(config, index));
  const all = [...vdevs, ...(config.cdroms ?? []).map(({ vdev }) => vdev)];
  const extra = disks.find(({ vdev }) => !all.includes(vdev));
  if (extra !== undefined) return `it would lose its drive ${extra.vdev}`;
  for (const [index, { path = "" }] of spec.vbds.entries()) {
    const vdev = vdevs[index]!;
    const disk = disks.find((each) => each.vdev === vdev);
    if (disk === undefined) return `it lacks the file's disk ${vdev}`;
    if (nodeOfPath(disk.pdev_path) !== nodeOfPath(path))
      return `its disk ${vdev} is ${disk.pdev_path}, and the file says ${path}`;
    if (disk.format !== "raw" || (disk.readwrite === 0) !== (config.readOnly?.includes(vdev) ?? false))
      return `its disk ${vdev} has another format or access than the file says`;
  }
  return undefined;
}

/** Returns the configuration that the guest would have if Sojourn had started it. It must have no mismatch. */
export function asOurs(running: RunningConfig, { id, name, vbds, config: text }: DomainSpec): string {
  const config = parseXenConfig(text);
  const disks = running.disks.map((disk) => {
    const vbd = vbds.find((_, index) => vdevOf(config, index) === disk.vdev);
    return vbd === undefined ? disk : { ...disk, pdev_path: placeOf({ id, name: vbd.name }, config).target };
  });
  return JSON.stringify({ ...running, c_info: { name, uuid: id }, disks });
}
