/** Finds the destinations for `drain --nearest`: first the one in the daemon's plan, and another after each failure. */

import type { ApiError } from "../errors/control-errors.ts";
import { NodeError } from "../errors/errors.ts";
import type { Api, ApiMethod, DomainRow, PlannedMove, PlannedMoves } from "./api.ts";
import { HOSTS_ASKED_MAX, nearestFirst } from "./nearest-host.ts";

type Host = NonNullable<PlannedMove["to"]>;

type Wish = {
  call<M extends ApiMethod>(method: M, params: Api[M]["params"]): Promise<Api[M]["result"]>;
  from: { host: string; self: boolean };
  all: boolean;
  planned?: PlannedMoves;
  without?: readonly string[];
};

export class DrainDestinations {
  readonly #plan: Wish;
  /** The planned moves that have not been tried, by the VM's id. */
  #moves = new Map<string, PlannedMove>();

  constructor(plan: Wish) {
    this.#plan = plan;
  }

  /** Plans all VMs together. Never rejects: `next` then plans each VM alone, and reports the error. */
  async prepare(): Promise<void> {
    const { planned, all } = this.#plan;
    const { domains = [] } = planned ?? (await this.#ask({ all }).catch(() => undefined)) ?? {};
    this.#moves = new Map(domains.map((move) => [move.domain, move]));
  }

  /** Whether the plan gives the VM's room to other VMs. Those may take less than planned, so it tries after them. */
  isLast({ id }: DomainRow): boolean {
    return this.#moves.get(id)?.obstacleKind === "room";
  }

  /** Returns the best host that has not been tried. Throws NO_HOST_FITS. */
  async next(row: DomainRow, tried: readonly string[]): Promise<Host> {
    const planned = this.#moves.get(row.id);
    this.#moves.delete(row.id);
    if (planned?.to !== undefined && (await this.#isOpen(planned.to))) return planned.to;
    if (planned?.obstacleKind === "hosts-out") throw refusalOf(planned);
    const [move] = (await this.#ask({ domains: [row.id], without: tried })).domains;
    // `plan` also says what has become of a VM that is no longer here.
    if (move === undefined) return this.#byForecast(row, tried);
    if (move.to === undefined) throw refusalOf(move);
    return move.to;
  }

  /** A drain may take hours, and a planned host may have been drained itself since. */
  async #isOpen({ host }: Host): Promise<boolean> {
    const members = await this.#plan.call("hosts", {});
    return members.some((member) => member.host === host && member.maintenance === undefined);
  }

  #ask(params: Api["drain-plan"]["params"]): Promise<PlannedMoves> {
    const without = [...(this.#plan.without ?? []), ...(params.without ?? [])];
    const { host, self } = this.#plan.from;
    return this.#plan.call("drain-plan", { ...params, ...(!self && { host }), without, forecast: false });
  }

  async #byForecast({ id, name }: DomainRow, tried: readonly string[]): Promise<Host> {
    const plan = await this.#plan.call("plan", { domain: id, nearest: HOSTS_ASKED_MAX });
    const next = nearestFirst(plan).find(({ host }) => !tried.includes(host));
    if (next === undefined) {
      const areHostsOut = plan.length > 0 && !plan.some(({ reachable }) => reachable);
      const reason = areHostsOut ? "none answers" : "all refuse";
      throw new NodeError("NO_HOST_FITS", { domain: name, reason, areHostsOut });
    }
    return next;
  }
}

function refusalOf({ name, obstacle = "", obstacleKind }: PlannedMove): ApiError {
  return new NodeError("NO_HOST_FITS", {
    domain: name,
    reason: obstacle,
    areHostsOut: obstacleKind === "hosts-out",
  });
}
