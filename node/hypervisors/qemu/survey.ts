/** Checks that the destination can build the same machine as an adopted QEMU. Runs before the disks are copied. */

import { HypervisorError } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import type { QmpConnections } from "../qmp/qmp-connections.ts";
import { vbdNode } from "../qmp/vbd-nodes.ts";
import { namedNodes } from "./adoption.ts";
import { refuseBlocked } from "./blockers.ts";
import { parseQemuConfig, type QemuConfig, type QemuHostOptions } from "./config.ts";
import { allDevices, type Machine, propertyOf, readMachine } from "./machine.ts";
import { type Difference, differencesOf, type NamedDevice } from "./machine-differences.ts";
import { nextMachine } from "./next-machine.ts";

const TOLD_MAX = 8;

export type SurveyDeps = { runDir: string; host: QemuHostOptions; qmp: QmpConnections };

/**
 * Returns the VM's settings, completed with what only the running QEMU knows. Throws HYPERVISOR_IMMOVABLE with each
 * difference that would end the migration, HYPERVISOR_BAD_SPEC, and HYPERVISOR_PROCESS_FAILED if this host's QEMU
 * cannot build such a machine.
 */
export async function surveyMachine(
  client: QmpClient,
  spec: DomainSpec,
  deps: SurveyDeps,
): Promise<{ config: string; isCompared: boolean }> {
  await refuseBlocked(client);
  const running = await readMachine(client);
  const config = withRoms(spec.config, running);
  const settings = parseQemuConfig(config);
  const next = await nextMachine(spec, settings, deps);
  if (next === undefined) return { config, isCompared: false };
  const files = new Map(
    (await client.execute("query-block")).flatMap(({ device, inserted }) => {
      const file = inserted?.image.filename ?? "";
      return [device, inserted?.["node-name"] ?? ""].map((name) => [name, file] as const);
    }),
  );
  const differences = differencesOf(running, {
    next,
    named: namedDevices(spec, settings),
    fileOf: (drive) => files.get(drive) ?? drive,
  });
  if (differences.length > 0) throw otherMachine(differences);
  return { config, isCompared: true };
}

function namedDevices(spec: DomainSpec, { nics }: QemuConfig): NamedDevice[] {
  const { vbds } = spec;
  const nodes = namedNodes(spec);
  return [
    ...vbds.map(({ name }, index): NamedDevice => {
      const node = vbdNode(index);
      return {
        name: `the disk ${name}`,
        property: "drive",
        value: nodes?.[index] ?? node,
        id: `${node}-device`,
      };
    }),
    ...nics.map(({ mac }, index): NamedDevice => {
      return { name: `the network card ${mac}`, property: "mac", value: mac, id: `nic${index}-device` };
    }),
  ];
}

/**
 * Notes which virtio cards have a boot ROM. The ROM is part of the memory that travels, so the next host's card needs one
 * too. Cards of other models always have one.
 */
function withRoms(text: string, { devices, memory }: Machine): string {
  const hasRom = parseQemuConfig(text).nics.map(({ mac, model }) => {
    const card = allDevices(devices).find((device) => device.slots && propertyOf(device, "mac") === mac);
    if (card === undefined || !model.startsWith("virtio")) return false;
    return memory.some(({ name }) => name.startsWith(`0000:00:${card.slots}/`));
  });
  if (!hasRom.includes(true)) return text;
  const settings: { nics: object[] } = JSON.parse(text);
  const nics = settings.nics.map((nic, index) => (hasRom[index] ? { ...nic, rom: true } : nic));
  return JSON.stringify({ ...settings, nics });
}

function otherMachine(differences: readonly Difference[]): HypervisorError {
  const shown = differences.slice(0, TOLD_MAX);
  const more = differences.length > TOLD_MAX ? [`and ${differences.length - TOLD_MAX} more`] : [];
  return new HypervisorError({
    code: "HYPERVISOR_IMMOVABLE",
    reason: `on the next host, ${[...shown.map(({ what }) => what), ...more].join("; ")}`,
    remedy: [...new Set(shown.map(({ remedy }) => remedy))].join("; "),
  });
}
