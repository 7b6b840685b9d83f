/** Notes why a migration away from this host failed, so that users can read it also after a restart of the daemon. */

import { messageOf } from "../../../protocol/errors.ts";
import type { WaitingRecord } from "../../../storage/metadata/records.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { OutgoingDeps } from "./source/outgoing-deps.ts";

/** Stores why a migration failed. Never rejects: if the file system is full, that must not be a further failure. */
export async function noteFailure(
  { metadata, clock, log }: Pick<OutgoingDeps, "metadata" | "clock" | "log">,
  { domain, migration, generation, destination }: Omit<WaitingRecord, "order" | "options">,
  error: unknown,
): Promise<void> {
  const { code, message, remedy, exitCode } = nodeErrorOf(error);
  // Store only final failures. With another exit code than 1, the VM may already be at its destination, and the
  // migration goes on. MIGRATION_WAITS means that the migration is still in the queue, and begins after the restart.
  if (exitCode !== 1 || code === "MIGRATION_WAITS") return;
  const told = { code, message, ...(remedy !== undefined && { remedy }) };
  const record = { domain, migration, generation, to: destination, endedAt: clock.wallMs(), ...told };
  await metadata.failures.add(record, { sync: false }).catch((cause: unknown) => {
    log.warn("a restart will forget why a migration failed", { migration, domain, reason: messageOf(cause) });
  });
}
