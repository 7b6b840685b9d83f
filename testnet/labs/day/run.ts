/** An operator's day on four libvirt hosts with nine VMs. After the join, every command is typed on alpha. */

import assert from "node:assert/strict";
import { parseArgs } from "node:util";
import { formatTable } from "../../../node/cli/output.ts";
import { type Release, unpackLibvirt } from "../../hosts/libvirt/host-root.ts";
import { JOBS, JOINING, type Job } from "./jobs.ts";
import { Site } from "./site.ts";

type Row = { job: Job; hosts: readonly string[] };

export const LAB = {
  options: "[--debian 12|13]",
  async run(args: readonly string[]): Promise<void> {
    const { values } = parseArgs({ args: [...args], options: { debian: { type: "string", default: "12" } } });
    const release = values.debian as Release;
    await unpackLibvirt(release);
    const site = await Site.start(release);
    try {
      const rows: Row[] = [];
      for (const job of [...JOINING, ...JOBS]) {
        process.stdout.write(`\n## ${job.name}\n`);
        await job.run(site);
        const hosts = site.typedOn.splice(0);
        if (!JOINING.includes(job)) assert.deepEqual([...new Set(hosts)], ["alpha"], job.name);
        rows.push({ job, hosts });
      }
      process.stdout.write(`\n${formatRows(rows)}`);
    } finally {
      await site.stop();
    }
  },
};

function formatRows(rows: readonly Row[]): string {
  return formatTable<Row>(
    [
      { title: "JOB", cell: ({ job }) => job.name },
      { title: "COMMANDS", align: "right", cell: ({ hosts }) => String(hosts.length) },
      { title: "TYPED ON", cell: ({ hosts }) => [...new Set(hosts)].sort().join(", ") },
      { title: "WITH 0.6.0", cell: ({ job }) => job.before },
    ],
    rows,
  );
}
