/** Plans a drain of this host: where each VM would go, how much it would send, and how long that would take. */

import { isOffState } from "../../../protocol/travelling-state.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { Semaphore } from "../../../storage/queues.ts";
import type { Api, PlannedMove, PlannedMoves } from "../../contract/api.ts";
import { Groups } from "../../control/labels/groups.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { isOlderXenText } from "../../hypervisors/xen/xen-versions.ts";
import type { ForecastOptions } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { groupsOf } from "../labels/ruled-migrations.ts";
import { hostCalled } from "../names.ts";
import { type Choice, chooseHosts, type Destination } from "./host-choice.ts";
import { type HostOffer, type Offered, Offers } from "./offers.ts";
import { ReturnRoom } from "./return-room.ts";
import { VmsInUse } from "./vms-in-use.ts";

const UNKNOWN_WORK =
  "any backup, export or test boot of the VM there; that host has not said whether one runs";

type Request = Omit<Api["drain-plan"]["params"], "host">;

/** Watching a guest's writes takes a second. With more VMs than this, forecasts rest on earlier migrations alone. */
const WATCHED_MAX = 32;

const BUSY = {
  slowed: "and would be slowed",
  "long-pause": "so its pause would be long",
  restarts: "and would be restarted",
  stays: "so its pause would be too long; see --max-downtime and --if-busy",
};

export async function planDrain(deps: ApiDeps, request: Request): Promise<PlannedMoves> {
  const { to, all, domains, without, isRoundTrip, forecast = true, measure = false, ...busy } = request;
  const records = await leavingDomains(deps, request);
  const choices = await choicesFor(deps, records, request);
  const chosen = new Set([...choices.values()].flatMap((choice) => ("to" in choice ? [choice.to.host] : [])));
  // Measure one link after the other, because all of them share this host's own.
  for (const host of measure ? chosen : []) await deps.data().plans.measureLink(host);
  const slots = new Semaphore(WATCHED_MAX);
  const options = { ...busy, isUnwatched: records.length > WATCHED_MAX };
  const inUse = new VmsInUse(deps);
  const moves = records.map(async (record) => {
    const choice = choices.get(record.id)!;
    const replicatesBack =
      isRoundTrip && "to" in choice && choice.offer.replicationChanges.some(({ to }) => to === deps.hostName);
    const planned = { ...moveOf(record, choice), ...(replicatesBack && { replicatesBack }) };
    // A rolling maintenance waits for such work instead.
    const ended =
      planned.to &&
      forecast &&
      !isRoundTrip &&
      (await inUse.endedByMove(planned, planned.to.host).catch(() => UNKNOWN_WORK));
    const move = ended
      ? { ...planned, notes: [...planned.notes, `${planned.to?.hostName}: the move would end ${ended}`] }
      : planned;
    return forecast && "to" in choice
      ? slots.run(() => withForecast(deps, move, { ...choice, options }))
      : move;
  });
  return { domains: await Promise.all(moves) };
}

async function leavingDomains(
  { metadata, self }: ApiDeps,
  { domains, all }: Request,
): Promise<DomainRecord[]> {
  const records =
    domains === undefined
      ? (await metadata.domains.list()).filter(({ state }) => all || !isOffState(state))
      : await Promise.all([...new Set(domains)].map((id) => metadata.domains.get(id)));
  return records
    .filter((record): record is DomainRecord => record?.owner === self && record.state !== "gone")
    .sort((a, b) => (a.name < b.name ? -1 : 1));
}

async function choicesFor(
  deps: ApiDeps,
  records: readonly DomainRecord[],
  { to, all = false, without = [], isRoundTrip }: Request,
): Promise<Map<string, Choice<HostOffer>>> {
  const only = to === undefined ? undefined : hostCalled(deps, to).host;
  const offers = new Offers(deps, { isEmptied: all });
  const stuck = new Map<string, Choice<HostOffer>>();
  const vms: Offered[] = [];
  const home = isRoundTrip ? new ReturnRoom(deps) : undefined;
  const describe = async (id: string): Promise<string | undefined> => {
    const vm = await offers.describe(id);
    const lack = await home?.lackOfMemory(vm);
    if (lack === undefined) vms.push(vm);
    return lack;
  };
  const described = records.map(async ({ id }) => {
    const obstacle = await describe(id).catch((error: unknown) => nodeErrorOf(error).message);
    if (obstacle !== undefined) stuck.set(id, { obstacle, obstacleKind: "other" });
  });
  const [hosts] = await Promise.all([offers.destinations(), ...described]);
  const spared = new Map<string, string[]>();
  for (const vm of isRoundTrip ? vms : []) spared.set(vm.id, await reliedOn(deps, vm));
  const choices = await chooseHosts<Offered, HostOffer>(
    {
      hosts: hosts.filter(({ host }) => (only ?? host) === host && !without.includes(host)),
      groups: vms.some(({ group }) => group !== undefined) ? groupsOf(deps) : new Groups(),
      labelsOf: (host) =>
        host === only ? { labels: deps.labels.ofHost(host).labels } : deps.labels.ofHost(host),
      ask: async (vm, host) => {
        const answer = await offers.ask(vm, host);
        if (home === undefined || "refusal" in answer) return answer;
        const refusal =
          answer.warnings.find(isOlderXenText) ??
          (await home.faultOfStandIn(host.host)) ??
          (await home.lackOfSpace(vm, answer).catch((error: unknown) => nodeErrorOf(error).message));
        return refusal ? { refusal } : answer;
      },
      isPreferred: (host, vm) => !spared.get(vm.id)?.includes(host),
    },
    vms,
  );
  for (const choice of choices.values()) {
    if (only === undefined || !("to" in choice)) continue;
    choice.why = "it was named";
    if (deps.labels.isInMaintenance(only)) choice.warnings.push("it is in maintenance");
  }
  return new Map([...stuck, ...(home === undefined ? choices : await withReturns(home, vms, choices))]);
}

/** Each VM's return fits alone. This adds them up. */
async function withReturns(
  home: ReturnRoom,
  vms: readonly Offered[],
  choices: Map<string, Choice<HostOffer>>,
): Promise<Map<string, Choice<HostOffer>>> {
  for (const vm of vms.toSorted((a, b) => (a.name < b.name ? -1 : 1))) {
    const choice = choices.get(vm.id)!;
    if (!("to" in choice)) continue;
    const obstacle = await home.lackOfSpace(vm, choice.offer);
    if (obstacle === undefined) choice.warnings.push(...(await home.book(vm, choice.offer)));
    else choices.set(vm.id, { obstacle, obstacleKind: "other" });
  }
  return choices;
}

/** Returns the hosts with a replica for failover, or with older points. A move there would reverse the replication. */
async function reliedOn({ failover, metadata }: ApiDeps, { id, replications }: Offered): Promise<string[]> {
  if (failover.look(id) !== undefined)
    return replications.filter(({ everyMs }) => everyMs !== undefined).map(({ host }) => host);
  const { schedules = [] } = (await metadata.terms.get(id)) ?? {};
  return schedules.filter(({ keep = 1 }) => keep > 1).map(({ host }) => host);
}

export function moveOf(
  { id: domain, name }: { id: string; name: string },
  choice: Choice<HostOffer>,
): PlannedMove {
  if (!("to" in choice)) return { domain, name, bytes: 0, readBytes: 0, notes: [], ...choice };
  const { to, offer, warnings, why } = choice;
  const { host, hostName } = to;
  const compared = offer.vbds.filter(({ rung }) => rung === "hashes");
  return {
    domain,
    name,
    to: { host, hostName },
    why,
    ...(offer.losesPoints && { losesPoints: true }),
    bytes: offer.bytes,
    readBytes: compared.reduce((sum, { bytes }) => sum + bytes, 0),
    notes: [...warnings, ...offer.notes].map((note) => `${hostName}: ${note}`),
  };
}

async function withForecast(
  { data, membership }: ApiDeps,
  move: PlannedMove,
  { to: { host, hostName }, offer, options }: { to: Destination; offer: HostOffer; options: ForecastOptions },
): Promise<PlannedMove> {
  const way = { host, vbds: offer.vbds, roundTripMs: membership.view(host)?.rttMs ?? 0 };
  // Do without the forecast if the VM has just left or ended.
  const [foretold] = await data()
    .plans.forecast(move.domain, [way], options)
    .catch(() => []);
  const { memoryBytes, forecast } = foretold ?? {};
  const busy = forecast?.busy?.outcome;
  const notes =
    busy === undefined
      ? []
      : [`${hostName}: the guest writes memory faster than the link carries it, ${BUSY[busy]}`];
  if (busy === "stays")
    return moveOf({ id: move.domain, name: move.name }, { obstacle: notes[0]!, obstacleKind: "other" });
  return {
    ...move,
    notes: [...move.notes, ...notes],
    ...(memoryBytes !== undefined && { memoryBytes }),
    ...(forecast && { seconds: forecast.total.likelyMs / 1000, pauseMs: forecast.downtime.likelyMs }),
  };
}
