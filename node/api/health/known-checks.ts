/** Collects what the checks on all hosts have found, and adds it to `show`, `replicas` and the metrics. */

import { untilAborted } from "../../../storage/queues.ts";
import type { ApiHandlers, CopyCheck } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { checkFamilies } from "./check-metrics.ts";
import type { ClusterHealth } from "./cluster-health.ts";

type Reporting = Pick<ApiHandlers, "show" | "replicas" | "metrics" | "check" | "resolve-conflicts">;

/** A failing disk may block the data process, and `status` has to answer then too. */
const WAIT_MS = 1_000;

/** Provides the check results of the copies stored on this host. */
export class OwnChecks {
  readonly #deps: Pick<ApiDeps, "data">;
  #last: readonly CopyCheck[] = [];

  constructor(deps: Pick<ApiDeps, "data">) {
    this.#deps = deps;
  }

  /** Lists the copies of one VM or of all VMs. Uses the last result if the data process does not answer. */
  async list(domain?: string): Promise<CopyCheck[]> {
    const isAsked = (copy: CopyCheck): boolean => copy.domain === (domain ?? copy.domain);
    const renew = async (): Promise<void> => {
      const copies = await this.#deps.data().checks.list(domain);
      this.#last = [...this.#last.filter((copy) => !isAsked(copy)), ...copies];
    };
    await untilAborted(renew(), AbortSignal.timeout(WAIT_MS)).catch(() => undefined);
    return this.#last.filter(isAsked);
  }
}

/** Returns the handlers of `plain`, with the results of checks added. */
export function knownCheckHandlers(
  { checks, health }: { checks: OwnChecks; health: ClusterHealth },
  plain: Reporting,
): Reporting {
  const everywhere = async (domain?: string): Promise<CopyCheck[]> =>
    (await Promise.all([checks.list(domain), health.checks(domain)])).flat();
  return {
    show: async (params, call) => {
      const detail = await plain.show(params, call);
      return { ...detail, checks: await everywhere(detail.id) };
    },
    replicas: async (params, call) => {
      const rows = await plain.replicas(params, call);
      if (rows.length === 0) return rows;
      const copies = await everywhere(params.domain === undefined ? undefined : rows[0]!.domain);
      const byPlace = new Map(
        copies
          .filter(({ kind }) => kind === "replica" || kind === "old-copy")
          .map((copy) => [`${copy.domain} ${copy.hostName}`, copy]),
      );
      return rows.map((row) => {
        const check = byPlace.get(`${row.domain} ${row.hostName}`);
        return { ...row, ...(check && { check }) };
      });
    },
    metrics: async (params, call) => {
      const [families, copies] = await Promise.all([plain.metrics(params, call), checks.list()]);
      return [...families, ...checkFamilies(copies)];
    },
    check: async (params, call) => {
      const report = await plain.check(params, call);
      health.refresh();
      return report;
    },
    "resolve-conflicts": async (params, call) => {
      const resolved = await plain["resolve-conflicts"](params, call);
      health.refresh();
      return resolved;
    },
  };
}
