/** Plans a maintenance run on the host where it was typed: asks each member for its part, and adds the parts up. */

import { randomBytes } from "node:crypto";
import { messageOf } from "../../../protocol/errors.ts";
import type { Order } from "../../../protocol/maintain/records.ts";
import { holdsLock, hostsLeft, openOrders } from "../../../protocol/maintain/runs.ts";
import type { VersionGap } from "../../../protocol/versions.ts";
import { Semaphore } from "../../../storage/queues.ts";
import type { Api, MaintenanceOutlook, MaintenancePlan, Objection, PlannedTurn } from "../../contract/api.ts";
import { isRefusal, objectionsIn } from "../../contract/maintain-words.ts";
import { NodeError } from "../../errors/errors.ts";
import { gapRemedy, gapText } from "../../errors/peer-errors.ts";
import { formatSize } from "../../system/sizes.ts";
import type { ApiDeps } from "../deps.ts";
import { hostCalled, hostNameOf } from "../names.ts";
import { outlookOf } from "./outlook.ts";

type Request = Api["maintain-plan"]["params"];

const TIMEOUT_MS = 30 * 60_000;
const OUTLOOK_MS = 120_000;
/** Each host that plans its drain asks all others. */
const OUTLOOKS_AT_ONCE = 8;

/** Returns the plan, and the order that would start it. Changes nothing. */
export async function planRun(
  deps: ApiDeps,
  request: Request,
): Promise<{ plan: MaintenancePlan; order: Order }> {
  const {
    self,
    maintain: { link, store },
  } = deps;
  const kinds = new Map(
    await Promise.all(link.others().map(async (host) => [host, await link.compareWith(host)] as const)),
  );
  const ofKind = (wanted: string): string[] =>
    [...kinds].flatMap(([host, kind]) => (kind === wanted ? [host] : []));
  const gaps = new Map<string, VersionGap>();
  const judge = async (host: string): Promise<void> => {
    const isDown = deps.membership.statusOf(host) !== "alive" && kinds.get(host) === "silent";
    const verdict = isDown ? "unknown" : await deps.versions.verdictOn(host);
    if (typeof verdict === "object") gaps.set(host, verdict);
  };
  await Promise.all(link.others().map(judge));
  const order = orderFor(deps, request);
  const hosts = hostsLeft(store.records, order);
  const params = { hosts, avoided: [...order.without], ...order.busy };
  const failures = new Map(ofKind("silent").map((host) => [host, "does not answer"]));
  const outlooks = new Map<string, MaintenanceOutlook>([[self, await outlookOf(deps, params, self)]]);
  const slots = new Semaphore(OUTLOOKS_AT_ONCE);
  const ask = async (host: string): Promise<void> => {
    try {
      outlooks.set(host, await deps.reader.read(host, { method: "maintain-outlook", params }, OUTLOOK_MS));
    } catch (error) {
      failures.set(host, `cannot plan its part: ${messageOf(error)}`);
    }
  };
  await Promise.all(
    ofKind("answered")
      .filter((host) => !gaps.has(host))
      .map((host) => slots.run(() => ask(host))),
  );
  const judged = (objection: Objection): Objection => {
    const { verdict, says, risk = "" } = objection;
    const isAccepted = verdict === "outage" && (request.acceptOutage || order.accepted.includes(risk));
    return isAccepted ? { verdict: "note", says, risk } : objection;
  };
  const told = Map.groupBy(
    [...outlooks.values()].flatMap(({ objections }) => objections),
    ({ host }) => host,
  );
  const turns = hosts.map((host): PlannedTurn => {
    const turn = outlooks.get(host)?.turn ?? { trips: [], objections: [] };
    const objections = [...turn.objections, ...(told.get(host) ?? []).map(({ host: _, ...rest }) => rest)];
    return { ...turn, host, hostName: hostNameOf(deps, host), objections: objections.map(judged) };
  });
  const objections = [...ofMembers(deps, order, { gaps, failures }), ...ofSpace(turns, outlooks)];
  const all = objectionsIn({ objections, turns });
  const risks = [...new Set([...order.accepted, ...all.flatMap(({ risk }) => risk ?? [])])];
  return {
    plan: { turns, objections, risks, canStart: !all.some(isRefusal) },
    order: { ...order, accepted: risks, atMs: deps.maintain.wallMs() },
  };
}

/** A resume inherits all that the request does not change. */
function orderFor(deps: ApiDeps, request: Request): Order {
  const { self, maintain } = deps;
  const { records } = maintain.store;
  const { resume, timeoutMs, downtimeMaxMs, ifBusy } = request;
  const open = openOrders(records);
  const last = open.find(({ by }) => by === self) ?? open[0];
  if (ifBusy?.includes("restart"))
    throw usage("a maintenance run restarts no guest: use --if-busy slow or stay");
  if (resume && request.hosts !== undefined)
    throw usage("--resume goes on with the hosts of the run, and takes no others");
  if (resume && last === undefined) {
    const remedy = "`sojourn maintain` starts a new one";
    throw new NodeError("MAINTAIN_REFUSED", { reason: "there is no run to resume", remedy });
  }
  if (!resume && last !== undefined)
    throw new NodeError("MAINTAIN_BUSY", { host: hostNameOf(deps, last.by) });
  const idsOf = (queries: readonly string[] = []): string[] =>
    queries.map((query) => hostCalled(deps, query).host);
  const without = [...new Set([...(last?.without ?? []), ...idsOf(request.without)])];
  const wanted = [...new Set(idsOf(request.hosts))];
  for (const host of wanted) {
    if (without.includes(host))
      throw usage(`${hostNameOf(deps, host)} is both named and excluded by --without`);
    if (!records.has(host)) throw usage(`${hostNameOf(deps, host)} has left the cluster`);
  }
  const nameOf = (host: string): string => hostNameOf(deps, host);
  const others = [...maintain.link.others()];
  // This host comes last, so that the terminal shows the run for as long as possible.
  const all = [...others.sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true })), self];
  const hosts = (last?.hosts ?? (wanted.length > 0 ? wanted : all)).filter((host) => !without.includes(host));
  if (hosts.length === 0 && !resume) throw usage("--without leaves no host to service");
  return {
    id: newId(),
    run: last?.run ?? newId(),
    atMs: maintain.wallMs(),
    hosts,
    without,
    accepted: last?.accepted ?? [],
    timeoutMs: timeoutMs ?? last?.timeoutMs ?? TIMEOUT_MS,
    busy: { ...last?.busy, ...(downtimeMaxMs !== undefined && { downtimeMaxMs }), ...(ifBusy && { ifBusy }) },
  };
}

function ofMembers(
  deps: ApiDeps,
  order: Order,
  { gaps, failures }: { gaps: ReadonlyMap<string, VersionGap>; failures: ReadonlyMap<string, string> },
): Objection[] {
  return [...deps.maintain.store.records.values()].flatMap(({ host, turn }): Objection[] => {
    const name = hostNameOf(deps, host);
    const exclude = `add --without ${name}`;
    if (order.without.includes(host))
      return [
        {
          verdict: "note",
          says: `${name} is excluded: while it is silent, it may be down at the same time as another host, and the needs of its VMs are not checked`,
        },
      ];
    const gap = gaps.get(host);
    if (gap !== undefined)
      return [{ verdict: "refuse", says: gapText(gap), remedy: `${gapRemedy(gap)}; or ${exclude}` }];
    if (failures.has(host))
      return [
        {
          verdict: "refuse",
          says: `${name} ${failures.get(host)}`,
          remedy: `bring ${name} up, or ${exclude}`,
        },
      ];
    return holdsLock(turn) && turn?.run !== order.run
      ? [{ verdict: "wait", says: `${name} is being serviced` }]
      : [];
  });
}

/** A destination keeps its copies after the VMs have gone home, so all turns add up. */
function ofSpace(
  turns: readonly PlannedTurn[],
  outlooks: ReadonlyMap<string, MaintenanceOutlook>,
): Objection[] {
  return [
    ...Map.groupBy(
      turns.flatMap(({ trips }) => trips),
      ({ to }) => to,
    ),
  ].flatMap(([host, trips]): Objection[] => {
    const bytes = trips.reduce((sum, trip) => sum + trip.bytes, 0);
    const freeBytes = outlooks.get(host)?.freeBytes ?? bytes;
    if (bytes <= freeBytes) return [];
    const says = `all turns together send ${formatSize(bytes)} to ${trips[0]!.toName}, which has ${formatSize(freeBytes)} free: later turns need other hosts, or stop the run`;
    return [{ verdict: "note", says }];
  });
}

function newId(): string {
  return randomBytes(8).toString("hex");
}

function usage(reason: string): NodeError {
  return new NodeError("USAGE", { reason });
}
