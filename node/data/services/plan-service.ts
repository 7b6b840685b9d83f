/** Predicts what a migration would send, and how long it would take. The control process calls it. */

import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { ToldMove } from "../../../storage/metadata/forecast-repository.ts";
import type { PlanVbd } from "../../contract/api.ts";
import type {
  ForecastOptions,
  Foretold,
  PlannedProbe,
  PlanSide,
  VbdMapRows,
  VbdPart,
  Way,
} from "../../ipc/data-side.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Forecasts } from "../forecast/forecasts.ts";
import { VbdMaps, type VbdMapsDeps } from "../plan/vbd-maps.ts";
import { planVbds, type VbdPlansDeps } from "../plan/vbd-plans.ts";

export type PlanServiceDeps = VbdMapsDeps & VbdPlansDeps & { domains: HostDomains; forecasts: Forecasts };

export class PlanService implements PlanSide {
  readonly #deps: PlanServiceDeps;
  readonly #maps: VbdMaps;

  constructor(deps: PlanServiceDeps) {
    this.#deps = deps;
    this.#maps = new VbdMaps(deps);
  }

  plan(query: string, probes: readonly PlannedProbe[]): Promise<(readonly PlanVbd[])[]> {
    return planVbds(this.#deps, query, probes);
  }

  async forecast(
    query: string,
    ways: readonly Way[],
    { isUnwatched, ...options }: ForecastOptions = {},
  ): Promise<Foretold[]> {
    const { domains, forecasts } = this.#deps;
    const record = await domains.mine(query);
    if (isUnwatched) return forecasts.ofWays(record, ways, options);
    void forecasts.watch(record, () =>
      domains.exclusive(record.id, async () => {
        const attachment = domains.vbds.attachment(record.id);
        if (attachment === undefined) throw new Error("the VM is off");
        await attachment.harvest();
        return attachment.written().reduce((sum, { population }) => sum + population * BLOCK_SIZE_BYTES, 0);
      }),
    );
    const { measureMemory } = domains.hypervisor(record.hypervisor);
    if (measureMemory !== undefined && record.state === "running" && ways.length > 0)
      await forecasts.sampleMemory(record, () => measureMemory(record.id));
    return forecasts.ofWays(record, ways, options);
  }

  movesTo(host: string): Promise<readonly ToldMove[]> {
    return this.#deps.forecasts.movesTo(host);
  }

  learnMoves(host: string, moves: readonly ToldMove[]): Promise<void> {
    return this.#deps.forecasts.learnMoves(host, moves);
  }

  measureLink(host: string): Promise<string | undefined> {
    return this.#deps.forecasts.measureLink(host);
  }

  vbdMap(query: string, part: VbdPart): Promise<VbdMapRows> {
    return this.#maps.map(query, part);
  }
}
