/** The check before `sojourn migrate --check`. */

import { obstaclesOf } from "../contract/check-words.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { formatReport, runCheck } from "./check.ts";

/** Checks the VM's disks and its copy on `to`. Throws MIGRATION_UNCHECKED unless the guest would get the right data. */
export async function checkBeforeMigration(
  client: ControlClient,
  { domain, to }: { domain: string; to: string },
  options: { json?: boolean },
): Promise<void> {
  const report = await runCheck(client, { domain, host: to }, options);
  if (!options.json && report.copies.length > 0) process.stderr.write(formatReport(report));
  const [obstacle] = report.copies.flatMap(obstaclesOf);
  if (obstacle !== undefined)
    throw new NodeError("MIGRATION_UNCHECKED", { domain: report.name, ...obstacle });
}
