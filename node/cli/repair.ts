/** `sojourn repair`: the last resort for a damaged data folder. Works only while no daemon runs. */

import type { Command } from "commander";
import { dataFolder, defaultDataDir } from "../config/socket-path.ts";
import type { RepairReport } from "../control/recovery/repair.ts";
import { addCommand, printResult } from "./command.ts";
import { printable } from "./output.ts";

type RepairOptions = { dataDir: string; json?: boolean };

export function addRepair(program: Command): void {
  addCommand(program, "repair", {
    summary:
      "repair a damaged data folder; afterwards each VM runs again only after `sojourn recover VM --adopt`",
    example: "sojourn repair --data-dir /var/lib/sojourn",
  })
    .option("--data-dir <folder>", "the host's data folder", defaultDataDir())
    .option("--json", "print JSON")
    .action(async ({ dataDir, ...options }: RepairOptions) => {
      const { repairHost } = await import("../control/recovery/repair.ts");
      const { forbidStart } = await import("../hypervisors/libvirt/elsewhere.ts");
      const folder = dataFolder(dataDir);
      const report = await repairHost(folder, (record, disks) => forbidStart(folder, record, disks));
      printResult(options, report, formatReport);
    });
}

function formatReport({ copy, domains, unreadable }: RepairReport): string {
  const lines = [
    `repaired; a copy from before the repair is in ${copy}`,
    ...unreadable.map((key) => `cannot be read  ${key}`),
    ...domains.map((name) => `no owner now    ${name}`),
  ];
  if (domains.length > 0) {
    lines.push(
      "The repaired records may be out of date. Once the daemon runs, `sojourn list` shows which of these VMs another",
      "host has. To run one that no other host has, type `sojourn recover VM --adopt --reason TEXT`.",
    );
  }
  return `${lines.map(printable).join("\n")}\n`;
}
