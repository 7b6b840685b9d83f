/**
 * Checks whether daemons that repeat the same work use more and more resources: descriptors, memory, and disk space
 * besides the domains' disks.
 */

import { readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { formatSize } from "../../../node/system/sizes.ts";
import { costOf } from "../../labs/cluster/resources.ts";
import { type Check, check } from "../../labs/tour/checks.ts";
import type { ClusterHost } from "../cluster.ts";
import { median } from "./statistics.ts";

/** What all processes of a daemon use while they have nothing to do. */
export type Held = { descriptors: number; rssBytes: number; diskBytes: number };

/** How many measurements are needed. With fewer, real growth looks the same as the changes after the start. */
export const LOOKS_MIN = 9;

type Kind = {
  name: string;
  of(held: Held): number;
  /**
   * By how much the last third of a run may exceed the third before it without counting as growth. Some difference is
   * normal, because freed memory is not always collected when it is measured.
   */
  slack(before: number): number;
  format(value: number): string;
};

const KINDS: readonly Kind[] = [
  { name: "descriptors", of: (held) => held.descriptors, slack: () => 2, format: (value) => `${value}` },
  {
    name: "memory",
    of: (held) => held.rssBytes,
    slack: (before) => before / 10,
    format: (value) => formatSize(Math.round(value)),
  },
  {
    // The size may vary by 5 MiB, because a LevelDB log file grows to 4 MiB before it is merged into the tables.
    name: "disk",
    of: (held) => held.diskBytes,
    slack: () => 5 << 20,
    format: (value) => formatSize(Math.round(value)),
  },
];

export class GrowthWatch {
  readonly #hosts: readonly ClusterHost[];
  readonly #looks: Held[][];

  constructor(hosts: readonly ClusterHost[]) {
    this.#hosts = hosts;
    this.#looks = hosts.map(() => []);
  }

  /** Takes a measurement. Call it at the same point of each repetition of the work. */
  look(): void {
    for (const [index, host] of this.#hosts.entries()) this.#looks[index]!.push(heldBy(host));
  }

  /**
   * Compares the last third of the measurements with the third before it. Returns no checks if there are too few
   * measurements.
   */
  checks(): Check[] {
    return this.#hosts.flatMap(({ name }, index) => growthChecks(name, this.#looks[index]!));
  }
}

export function growthChecks(host: string, looks: readonly Held[]): Check[] {
  if (looks.length < LOOKS_MIN) return [];
  const third = Math.floor(looks.length / 3);
  return KINDS.map(({ name, of, slack, format }) => {
    const before = median(looks.slice(-2 * third, -third).map(of));
    const after = median(looks.slice(-third).map(of));
    const first = of(looks[0]!);
    return check(
      `no growth of ${name} at ${host}`,
      after <= before + slack(before),
      `${format(first)} first, then ${format(before)}, at last ${format(after)}, over ${looks.length} looks`,
    );
  });
}

function heldBy(host: ClusterHost): Held {
  const pids = host.pids();
  return {
    descriptors: sum(pids.map((pid) => readdirSync(`/proc/${pid}/fd`).length)),
    rssBytes: sum(pids.map((pid) => costOf(pid).rssBytes)),
    diskBytes: diskBytesOf(host.dataDir, { except: "vbds" }),
  };
}

function diskBytesOf(folder: string, { except }: { except?: string } = {}): number {
  let bytes = 0;
  for (const entry of readdirSync(folder, { withFileTypes: true })) {
    if (entry.name === except) continue;
    const path = join(folder, entry.name);
    if (entry.isDirectory()) bytes += diskBytesOf(path);
    else bytes += (statSync(path, { throwIfNoEntry: false })?.blocks ?? 0) * 512;
  }
  return bytes;
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0);
}
