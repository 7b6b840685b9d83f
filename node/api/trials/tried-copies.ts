/** Lists the last test boots of replicas, and reports for `status` those that did not boot. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, StatusProblem, TriedCopy } from "../../contract/api.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import type { ApiDeps } from "../deps.ts";

/**
 * How long other hosts' answers about test boots are cached. `status` is asked often, and must not wait long for them.
 */
const KEPT_MS = 30_000;
const ANSWER_MS = 2_000;

/**
 * Lists the replicas on this host that had a test boot or have one scheduled, and the schedules of VMs that have moved
 * here.
 */
export async function triedHere({ metadata, self, hostName }: ApiDeps): Promise<TriedCopy[]> {
  const rows: TriedCopy[] = [];
  for (const { domain, schedule, ...stored } of await metadata.trials.list()) {
    const record = await metadata.domains.get(domain);
    const isHere = record?.owner === self;
    const { last, problem } = isHere ? { last: undefined, problem: "the VM itself is on that host" } : stored;
    if (record === undefined || record.state === "gone" || !(schedule ?? last)) continue;
    const { atMs = 0, ...outcome } = last ?? { point: "", hasBooted: false, reason: "" };
    rows.push({
      domain,
      name: record.name,
      hostName,
      ...(schedule && {
        schedule: {
          everySeconds: schedule.everyMs / 1000,
          expect: schedule.expect,
          forSeconds: schedule.forMs / 1000,
        },
      }),
      ...(last && { last: { at: new Date(atMs).toISOString(), ...outcome } }),
      ...(problem !== undefined && { problem }),
    });
  }
  return rows;
}

export class TriedCopies {
  readonly #deps: ApiDeps;
  readonly #onForget: (() => void) | undefined;
  #far: { atMs: number; rows: Promise<TriedCopy[]> } | undefined;

  /** `onForget` clears other caches of the same answers. */
  constructor(deps: ApiDeps, onForget?: () => void) {
    this.#onForget = onForget;
    this.#deps = deps;
  }

  /** Lists the test boots of the replicas on this host, and of the replicas of this host's VMs on other hosts. */
  async all({ isFresh = false } = {}): Promise<TriedCopy[]> {
    const now = performance.now();
    if (isFresh || this.#far === undefined || now - this.#far.atMs > KEPT_MS)
      this.#far = { atMs: now, rows: this.#ask() };
    const [here, far] = await Promise.all([triedHere(this.#deps), this.#far.rows]);
    return [...here, ...far];
  }

  /** Clears the cached answers of the other hosts. Call this when one of them may have changed. */
  forget(): void {
    this.#far = undefined;
    this.#onForget?.();
  }

  async #ask(): Promise<TriedCopy[]> {
    const { metadata, self, peers, membership, reader } = this.#deps;
    const own = new Map(
      (await metadata.domains.list()).flatMap(({ id, name, owner }) =>
        owner === self ? [[id, name] as const] : [],
      ),
    );
    const keepers = new Set(
      (await metadata.replications.list()).flatMap(({ domain, host }) => (own.has(domain) ? [host] : [])),
    );
    const asked = peers
      .views()
      .filter(({ host }) => keepers.has(host) && membership.statusOf(host) === "alive");
    const answers = asked.map(async ({ host, hostName }) => {
      // Ignore the error: `status` names the host as silent.
      const rows = await reader.read(host, { method: "tried", params: {} }, ANSWER_MS).catch(() => []);
      return rows
        .filter((row) => own.has(row.domain) && isShort(row))
        .map((row) => ({ ...row, name: own.get(row.domain)!, hostName }));
    });
    return (await Promise.all(answers)).flat();
  }
}

/** Reports replicas whose last test boot failed, and those whose scheduled test boot could not run. */
export function untrustedCopies({ domains, tried = [] }: GuardedFacts): StatusProblem[] {
  const rows = new Map(tried.length === 0 ? [] : domains.map((row) => [row.id, row]));
  return tried.flatMap(({ domain, name, hostName: host, schedule, last, problem }): StatusProblem[] => {
    const row = rows.get(domain);
    if (schedule !== undefined && row?.hostName === host) return endedTrials(row, schedule, tried);
    const copy = `The replica of ${name} on ${host}`;
    if (last?.hasBooted === false) {
      const says = `${copy} did not boot on ${last.at.slice(0, 10)}: ${last.reason}`;
      const remedy = `${toType`sojourn try ${name} --on ${host}`} shows its console; a test boot with --expect that passes clears this notice`;
      return [
        { code: "COPY_DOES_NOT_BOOT", isUrgent: schedule !== undefined, domain: name, host, says, remedy },
      ];
    }
    if (problem === undefined) return [];
    return [
      {
        code: "COPY_NOT_TRIED",
        isUrgent: false,
        domain: name,
        host,
        says: `${copy} could not be test-booted: ${problem}`,
      },
    ];
  });
}

/**
 * Reports that scheduled test boots have ended because the VM moved to the host that ran them, unless another host runs
 * them, too.
 */
function endedTrials(
  { id, name, hostName: host, protection = [], replicas }: DomainRow,
  { everySeconds, expect, forSeconds }: NonNullable<TriedCopy["schedule"]>,
  tried: readonly TriedCopy[],
): StatusProblem[] {
  if (tried.some((copy) => copy.domain === id && copy.hostName !== host && copy.schedule)) return [];
  const other = (protection[0] ?? replicas[0])?.hostName ?? "HOST";
  const again = toType`sojourn try ${name} --on ${other} --expect=${expect} --every ${everySeconds}s --for ${forSeconds}s`;
  const says = `Scheduled test boots of ${name} have stopped: the VM has moved to ${host}, the host that ran them`;
  const remedy = `${again} schedules them for another replica; ${toType`sojourn end test-boots ${name}`} on ${host} clears this notice`;
  return [{ code: "COPY_NOT_TRIED", isUrgent: false, domain: name, host, says, remedy }];
}

type GuardedFacts = {
  domains: readonly DomainRow[];
  tried?: readonly TriedCopy[];
  /** This host's id. Only a VM's owner learns of the test boots of its replicas. */
  self?: string;
};

/** Reports this host's VMs that would fail over to a replica that never had a test boot. */
export function untriedRestarts({ domains, tried = [], self }: GuardedFacts): StatusProblem[] {
  return domains.flatMap(({ id, name, host: owner, restart }): StatusProblem[] => {
    const host = restart?.state === "ready" ? restart.takesOver : undefined;
    if (host === undefined || owner !== self) return [];
    if (tried.some((copy) => copy.domain === id && copy.hostName === host && copy.last !== undefined))
      return [];
    const says = `${name} would fail over to its replica on ${host}, which has never had a test boot`;
    const remedy = `${toType`sojourn try ${name} --expect TEXT`} on ${host} boots it, and looks for TEXT on its console`;
    return [{ code: "COPY_NOT_TRIED", isUrgent: false, domain: name, host, says, remedy }];
  });
}
