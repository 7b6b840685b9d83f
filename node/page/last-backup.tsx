/** A VM's last good backup, as one fact in a list. */

import type { LastBackup } from "../contract/api.ts";
import { span } from "./words.ts";

export function LastBackupFact({ backup }: { backup: LastBackup | undefined }) {
  const { last, ageSeconds = 0, isOverdue, failure } = backup ?? {};
  return (
    <>
      <dt>Last backup</dt>
      <dd>
        {last === undefined ? "none known" : `${span(ageSeconds)} old, made on ${last.hostName}`}
        {isOverdue && <span class="warn">; the next one is overdue</span>}
        {failure && (
          <span class="warn">
            ; the latest attempt failed on {failure.hostName}: {failure.reason}
          </span>
        )}
      </dd>
    </>
  );
}
