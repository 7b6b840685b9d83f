/**
 * `npm run sim -- churn [--days 7] [--hosts 12] [--domains 60] [--json]`: simulates a cluster for a week in which
 * hosts and domains come and go (churn). At the end of each day it shows the heap after a full garbage collection,
 * and how many records the hosts keep. All hosts are in this process, so the heap is the total of all.
 */

import { parseArgs } from "node:util";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { LAN } from "../../../protocol/membership/config.ts";
import { ChurnedCluster, DAY_HOURS, type Happened, type Kept } from "./week.ts";

type Row = { day: number; heapMiB: number; agrees: boolean } & Kept & Happened;

/**
 * How much the heap may grow after the first day. The list of members has to grow, because it keeps the statements
 * about former members too, and the size of the heap varies a little.
 */
const GROWTH_MIB_MAX = 2;

/**
 * Runs the simulation and prints its results. Returns the exit code: 1 if the heap grew too much, or if hosts
 * disagree.
 */
export function runChurnSimulation(args: readonly string[]): number {
  const { values } = parseArgs({
    args: [...args],
    options: {
      days: { type: "string", default: "7" },
      hosts: { type: "string", default: "12" },
      domains: { type: "string", default: "60" },
      seed: { type: "string", default: "1" },
      json: { type: "boolean", default: false },
    },
  });
  const number = (name: "days" | "hosts" | "domains" | "seed"): number => Number(values[name]);
  const [days, hosts] = [number("days"), number("hosts")];
  if (!(days >= 1 && hosts >= 3)) throw new Error("--days from 1, --hosts from 3");
  setFlagsFromString("--expose-gc");
  const collect = runInNewContext("gc") as () => void;
  const cluster = new ChurnedCluster({
    days,
    hosts,
    domains: number("domains"),
    seed: number("seed"),
    config: LAN,
  });
  const rows: Row[] = [];
  for (let day = 1; day <= days; day++) {
    for (let hour = 0; hour < DAY_HOURS; hour++) cluster.hour();
    collect();
    const heapMiB = process.memoryUsage().heapUsed / 2 ** 20;
    const row = { day, heapMiB, agrees: cluster.agrees(), ...cluster.kept(), ...cluster.happened };
    rows.push(row);
    if (!values.json) console.log(describe(row));
  }
  const growthMiB = rows.at(-1)!.heapMiB - rows[0]!.heapMiB;
  const ok = growthMiB <= GROWTH_MIB_MAX && rows.every(({ agrees }) => agrees);
  const limits = { growthMiBMax: GROWTH_MIB_MAX };
  if (values.json) console.log(JSON.stringify({ ok, growthMiB, limits, rows }, null, 2));
  else
    console.log(
      `${ok ? "ok  " : "FAIL"}  the heap of ${hosts} hosts grew by ${growthMiB.toFixed(2)} MiB after the first day (limit ${GROWTH_MIB_MAX} MiB)`,
    );
  return ok ? 0 : 1;
}

function describe({ day, heapMiB, agrees, ...row }: Row): string {
  const kept = `${row.members} members, ${row.gone} gone, ${row.tombstones} tombstones, ${row.underWay} under way, ${row.placements} records of ${row.placedDomains} domains, ${row.statements} statements`;
  const so = `${row.deaths} deaths, ${row.leaves} leaves, ${row.replacements} replacements, ${row.moves} moves, ${row.made} domains made`;
  return `day ${day}: heap ${heapMiB.toFixed(2)} MiB; kept: ${kept}; ${agrees ? "all agree" : "NOT all agree"} (${so})`;
}
