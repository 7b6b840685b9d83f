/**
 * The list of problems that need attention, the most urgent first. Each has a fact, its consequence, and a link to
 * more.
 */

import { useState } from "preact/hooks";
import type { Status } from "../contract/api.ts";
import { AcknowledgeButton, CopyHintButton } from "./commands.tsx";
import { useRefusal } from "./far.tsx";
import { Mark } from "./marks.tsx";
import { useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Remedy, withCode } from "./states.tsx";
import { asSentence } from "./words.ts";

type StatusProblem = Status["wants"][number];

/** At most this many problems are shown. More would push the rest of the page out of sight. */
const SHOWN_MAX = 8;

export function Problems({ wants }: { wants: readonly StatusProblem[] }) {
  const [isAll, showAll] = useState(false);
  if (wants.length === 0) return null;
  const shown = isAll ? wants : wants.slice(0, SHOWN_MAX);
  return (
    <>
      <ul class="asks">
        {shown.map((want) => (
          <li key={`${want.code} ${want.domain} ${want.host}`}>
            <Mark name={want.isUrgent ? "warn" : "note"} label={want.isUrgent ? "urgent" : "to note"} />
            <div>
              <b>{withCode(want.says)}.</b> {want.remedy && <Remedy text={asSentence(want.remedy)} />}
              {want.code === "COPY_MISSING" && want.domains && want.domains.length > 1 && (
                <Alone names={want.domains} />
              )}
            </div>
            <Act want={want} />
          </li>
        ))}
      </ul>
      {shown.length < wants.length && (
        <button type="button" class="link after" onClick={() => showAll(true)}>
          {wants.length - shown.length} more
        </button>
      )}
    </>
  );
}

function Act({ want: { code, domain, host } }: { want: StatusProblem }) {
  if (code === "MAINTENANCE_RUNS" || code === "MAINTENANCE_STOPPED")
    return (
      <div class="act">
        <a href={linkTo("maintenance")}>Look at the run</a>
      </div>
    );
  if (domain === undefined && host === undefined) return null;
  return (
    <div class="act">
      {domain !== undefined && code === "COPY_MISSING" && <CopyHintButton name={domain} isShown />}
      {domain !== undefined && code === "DOMAIN_RESTARTED" && (
        <AcknowledgeButton name={domain} refusal={undefined} />
      )}
      {domain !== undefined && code === "MIGRATION_FAILED" && (
        <AcknowledgeFailure name={domain} host={host} />
      )}
      {domain === undefined ? (
        <a href={linkTo("hosts", host)}>Look at {host}</a>
      ) : (
        <a href={linkTo("domains", domain)}>Look at {domain}</a>
      )}
    </div>
  );
}

/** Only the VM's host keeps the notice of a failed migration. */
function AcknowledgeFailure({ name, host }: { name: string; host: string | undefined }) {
  const self = useResource<Status>("/status").value?.hostName;
  return <AcknowledgeButton name={name} refusal={useRefusal(host === self ? undefined : host, "admin")} />;
}

/** Lists the VMs without a copy on a second host. For each one, the user can say that this is intended. */
function Alone({ names }: { names: readonly string[] }) {
  return (
    <details>
      <summary>Is that meant?</summary>
      <ul class="plain">
        {names.map((name) => (
          <li key={name}>
            <a href={linkTo("domains", name)}>{name}</a> <CopyHintButton name={name} isShown />
          </li>
        ))}
      </ul>
    </details>
  );
}
