/**
 * Finds settings that are valid, but most likely do not say what the user means. The daemon starts with them, because
 * released versions do, and `sojourn status` and `sojourn doctor` report them.
 */

import { isAbsolute, resolve } from "node:path";
import type { z } from "zod";
import { pathMeant } from "../system/handed-text.ts";
import { unitWarning } from "../system/sizes.ts";
import { canBeDialled } from "./address-types.ts";
import type { NodeConfig } from "./config.ts";
import { optionsOf, valueAt } from "./config-flags.ts";
import type { Repeated } from "./handed-json.ts";

/** A warning: a probable mistake in the settings or hooks of a host, its consequences, and the remedy. */
export type SettingWarning = { readonly found: string; readonly costs: string; readonly remedy: string };

/** A configuration as the user wrote it (`value`), and as the schema returned it (`config`). */
type Settings = { value: unknown; config: NodeConfig; schema: z.ZodObject };

export function warningsOf(settings: Settings, repeated: readonly Repeated[]): SettingWarning[] {
  const { config, value } = settings;
  return [
    ...repeated.map(warningOfRepeated),
    ...warningOfDataDir(value, config),
    ...warningsOfSizes(settings),
    ...warningsOfAddresses(config),
    ...warningsOfNetworks(config),
    ...warningOfSocket(config),
  ];
}

function warningOfRepeated({ path, lines: [first, second] }: Repeated): SettingWarning {
  return {
    found: `${path.join(".")} appears twice in config.json, in lines ${first} and ${second}`,
    costs: "only the last one counts",
    remedy: "delete one of the two",
  };
}

/** The data folder is the one in which config.json lies, so a `dataDir` in that file is ignored. */
function warningOfDataDir(value: unknown, { dataDir }: NodeConfig): SettingWarning[] {
  const named = (value as { dataDir?: unknown } | undefined)?.dataDir;
  if (named === undefined) return [];
  const folder = typeof named === "string" ? resolve(dataDir, pathMeant(named)) : String(named);
  if (folder === dataDir) return [];
  return [
    {
      found: `config.json names the data folder ${folder}`,
      costs: `that is ignored: the key, the metadata and the disks are in ${dataDir}`,
      remedy: `delete \`dataDir\` there, and name the folder with --data-dir or SOJOURN_DATA; to keep what is in ${dataDir}, move it while the daemon is down`,
    },
  ];
}

/** Below this, a size without a unit cannot mean bytes. */
const PLAUSIBLE_BYTES_MIN = 1 << 20;
const PLAUSIBLE_RATE_MIN = 1024;

/** For each size setting: the unit that users tend to omit, and the consequence of a far too small value. */
const COSTS: Readonly<Record<string, { unit: string; costs: string }>> = {
  "migration.bandwidthMaxBytesPerSecond": {
    unit: "MiB",
    costs: "migrations out of this host are extremely slow",
  },
  "migration.freeBytesMin": { unit: "GiB", costs: "arriving VMs may fill this host's disk" },
  "migration.keptMemoryBytesMax": {
    unit: "GiB",
    costs: "this host keeps no memory of VMs that leave, so their return sends more",
  },
};

function warningsOfSizes({ value, schema }: Settings): SettingWarning[] {
  return optionsOf(schema).flatMap(({ path, flag }) => {
    if (!flag.endsWith(" <size>")) return [];
    const said = valueAt(value, path);
    const name = path.join(".");
    const { unit, costs } = COSTS[name] ?? { unit: "MiB", costs: "that value is too small to be useful" };
    const leastBytes = name.includes("PerSecond") ? PLAUSIBLE_RATE_MIN : PLAUSIBLE_BYTES_MIN;
    if (said === undefined || unitWarning(String(said), { leastBytes, unit }) === undefined) return [];
    const number = String(said).trim();
    return {
      found: `${name} has no unit, and so it is ${number} bytes`,
      costs,
      remedy: `did you mean "${number}${unit}"? "${number}B" says that bytes are meant`,
    };
  });
}

function warningsOfAddresses({ control, data, discovery }: NodeConfig): SettingWarning[] {
  const told = [
    ...(control.announce ?? []).map((address) => ["control.announce", address] as const),
    ...(data.announce ?? []).map((address) => ["data.announce", address] as const),
    ...discovery.seeds.map((address) => ["discovery.seeds", address] as const),
  ];
  return told
    .filter(([, address]) => !canBeDialled(address))
    .map(([name, address]) => ({
      found: `${name} has the address ${address}, which lacks a host or a TCP port`,
      costs: "no host can connect to it",
      remedy: "write it as /ip4/10.0.0.5/tcp/4701",
    }));
}

function warningsOfNetworks({ migration: { networksAllowed = [] } }: NodeConfig): SettingWarning[] {
  return networksAllowed
    .filter((network) => /^(?!stream:).*[;,]/.test(network))
    .map((network) => ({
      found: `migration.networksAllowed has ${network}, which is read as a single network's name`,
      costs: "VMs with a card in these networks cannot arrive",
      remedy: 'write each network with its kind: "bridge:br0, bridge:br1"',
    }));
}

function warningOfSocket({ api: { socketPath }, dataDir }: NodeConfig): SettingWarning[] {
  if (isAbsolute(socketPath)) return [];
  return [
    {
      found: `api.socketPath is ${socketPath}, which is a relative path`,
      costs: `only commands that are typed in ${process.cwd()} find the daemon`,
      remedy: `write the whole path, such as ${resolve(dataDir, socketPath)}`,
    },
  ];
}
