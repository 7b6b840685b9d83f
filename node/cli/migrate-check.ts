/** The check before `sojourn migrate --check`. */

import type { CopyCheck } from "../contract/api.ts";
import { problemsOf } from "../contract/check-words.ts";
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

function obstaclesOf(copy: CopyCheck): { says: string; remedy: string }[] {
  const { kind, hostName, problem, verdict } = copy;
  if (kind === "set-aside" || kind === "replaced") return [];
  // Damage in a replica or an old copy is harmless: the migration sends those blocks again.
  const isSent = kind === "replica" || kind === "old-copy";
  const problems = problemsOf({
    ...copy,
    findings: copy.findings.filter((each) => !isSent || each.kind !== "damaged"),
  });
  if (problem === undefined && verdict !== "not-checked") return problems;
  const says = `The check on ${hostName} is incomplete: ${problem ?? "it has not run"}`;
  return [...problems, { says, remedy: "remove the cause and type the command again, or leave out --check" }];
}
