/** Builds this host's part of a maintenance plan: its own turn, and its objections to the turns of all hosts. */

import { constants } from "node:fs";
import { access, stat } from "node:fs/promises";
import { toType } from "../../../protocol/command-text.ts";
import { logicalVolumeAt } from "../../../storage/files/logical-volume.ts";
import type {
  Api,
  MaintenanceOutlook,
  Objection,
  PlannedMove,
  PlannedTrip,
  PlannedTurn,
} from "../../contract/api.ts";
import type { BusyOptions } from "../../contract/fields.ts";
import { NodeError } from "../../errors/errors.ts";
import { gapRemedy, gapText } from "../../errors/peer-errors.ts";
import type { ApiDeps } from "../deps.ts";
import { planDrain } from "../drain/drain-plan.ts";
import { VmsInUse } from "../drain/vms-in-use.ts";
import { hostNameOf } from "../names.ts";
import { barredReturns } from "./barred-returns.ts";
import { memberFacts, ownOutages, unfinishedWork } from "./member-facts.ts";
import { noReplica, type OwnVm, objectionsTo } from "./objections.ts";

type Request = Api["maintain-outlook"]["params"];

/** `asker`: the host that would give the order. */
export async function outlookOf(deps: ApiDeps, request: Request, asker: string): Promise<MaintenanceOutlook> {
  const whyNoneMoves = await deps.data().migrations.whyNoneMoves();
  const asStandIn = { freeBytes: await deps.space.freeBytes(), ...(whyNoneMoves && { whyNoneMoves }) };
  if (request.hosts.length === 0) return { ...asStandIn, objections: [] };
  const facts = await memberFacts(deps);
  const objections: (Objection & { host: string })[] = [];
  for (const host of new Set(request.hosts))
    objections.push(...(await objectionsTo(facts, host)).map((objection) => ({ ...objection, host })));
  const turn = request.hosts.includes(deps.self) && (await ownTurn(deps, request, { asker, vms: facts.vms }));
  return { ...(turn && { turn }), objections, ...asStandIn };
}

async function ownTurn(
  deps: ApiDeps,
  { hosts: _, avoided, ...busy }: Request,
  { asker, vms }: { asker: string; vms: readonly OwnVm[] },
): Promise<PlannedTurn> {
  const { self: host, hostName, maintain, labels } = deps;
  const refusal = await whyNotServiced(deps, asker);
  if (refusal !== undefined) return { host, hostName, trips: [], objections: [refusal] };
  const action = maintain.machine.hasHook() ? "hook" : "reboot";
  // A resume finds this host serviced already, and some of its VMs may be home.
  const { step } = maintain.store.own.turn ?? {};
  if (step === "checking" || step === "returning")
    return { host, hostName, action: "return", trips: [], objections: [] };
  const { domains: moves } = await planDrain(deps, {
    without: avoided,
    isRoundTrip: true,
    ...neverRestarting(deps, busy),
  });
  // Replication reverses when a VM moves to its replica's host. It also returns to the host that the operator chose.
  const reversed = moves.filter(({ domain, to, replicatesBack }) => {
    const { protection = [] } = vms.find(({ id }) => id === domain) ?? {};
    return protection.length === 1 && (replicatesBack || protection[0]!.host === to?.host);
  });
  const { maintenance } = labels.ofHost(host);
  const notes = moves.flatMap(({ name, notes: texts }) => texts.map((text) => `${name} to ${text}`));
  const drained: Objection = {
    verdict: "note",
    risk: drainedRisk(host),
    says: `${hostName} is drained already; its turn ends that, and puts its VMs back`,
  };
  const waits = await waitsOfMoves(deps, moves);
  const objections = [
    ...unmovable(moves),
    ...lostPoints(moves),
    ...(await ownOutages(deps, vms)),
    ...(waits.length > 0 ? waits : await unfinishedWork(deps)),
    ...(maintenance && maintenance.run === undefined ? [drained, ...(await barredReturns(deps))] : []),
    ...(reversed.length > 0
      ? [
          noReplica(
            reversed.map(({ name }) => name),
            hostName,
          ),
        ]
      : []),
    ...notes.map((says): Objection => ({ verdict: "note", says })),
  ];
  const trips = await Promise.all(moves.map((move) => tripOf(deps, move)));
  return { host, hostName, action, trips: trips.flat(), objections };
}

/** A turn undoes a drain of its host only if the plan has said so. */
export function drainedRisk(host: string): string {
  return `drained ${host}`;
}

export async function waitsOfMoves(deps: ApiDeps, moves: readonly PlannedMove[]): Promise<Objection[]> {
  const inUse = new VmsInUse(deps);
  // Ignore a silent host: it is asked again just before each move.
  const waits = moves.map((move) => (move.to ? readersOf(inUse, move, move.to.host).catch(() => []) : []));
  return (await Promise.all(waits)).flat();
}

/** Returns the work that a VM's move between this host and `other` has to wait for. */
export async function readersOf(
  inUse: VmsInUse,
  vm: { domain: string; name: string },
  other: string,
): Promise<Objection[]> {
  const work = await inUse.endedByMove(vm, other);
  const remedy = "let it finish, or end its command with Ctrl-C; a scheduled test boot ends by itself";
  return work === undefined ? [] : [{ verdict: "wait", says: `${work} is not over`, remedy }];
}

export async function whyNotServiced(deps: ApiDeps, asker: string): Promise<Objection | undefined> {
  const {
    self,
    hostName,
    allowed,
    maintain: { machine },
  } = deps;
  const gap = asker === self ? "fits" : await deps.versions.verdictOn(asker);
  if (typeof gap === "object") return { verdict: "refuse", says: gapText(gap), remedy: gapRemedy(gap) };
  if (asker !== self && !allowed.allows(asker, "maintain")) {
    const { message, remedy = "" } = new NodeError("MAINTAIN_NOT_ALLOWED", {
      host: hostName,
      from: hostNameOf(deps, asker),
    });
    return { verdict: "refuse", says: message, remedy };
  }
  for (const path of (["maintain", "reboot"] as const)
    .filter((name) => machine.hasHook(name))
    .map((name) => machine.hookPath(name))) {
    const canRun = await access(path, constants.X_OK).then(
      () => true,
      () => false,
    );
    if (!canRun)
      return {
        verdict: "refuse",
        says: `${path} on ${hostName} cannot be executed`,
        remedy: `${toType`chmod +x ${path}`} there`,
      };
  }
  if (machine.hasHook() || machine.canReboot()) return undefined;
  return {
    verdict: "refuse",
    says: `${hostName} has no maintain hook, and cannot reboot, because its daemon does not run as sojourn.service`,
    remedy: `type \`sojourn setup --service\` on ${hostName}, or create the hook ${machine.hookPath("maintain")}`,
  };
}

/** A run promises that no guest restarts, whatever `migration.ifBusy` allows. */
export function neverRestarting({ maintain }: ApiDeps, busy: BusyOptions): BusyOptions {
  return { ...busy, ifBusy: (busy.ifBusy ?? maintain.ifBusy).includes("slow") ? ["slow"] : ["stay"] };
}

export function unmovable(moves: readonly Pick<PlannedMove, "name" | "obstacle">[]): Objection[] {
  return moves.flatMap(({ name, obstacle }) => {
    if (obstacle === undefined) return [];
    const remedy = `remove the cause, or shut the VM down: ${toType`sojourn stop ${name}`}`;
    return { verdict: "refuse", says: `${name} cannot move: ${obstacle}`, remedy };
  });
}

export function lostPoints(
  moves: readonly Pick<PlannedMove, "domain" | "name" | "losesPoints">[],
): Objection[] {
  return moves
    .filter(({ losesPoints }) => losesPoints)
    .map(({ domain, name }) => ({
      verdict: "note",
      risk: `points ${domain}`,
      says: `the move of ${name} would delete some of its older recovery points`,
    }));
}

async function tripOf(
  { metadata }: ApiDeps,
  { domain, name, to, bytes, seconds, pauseMs }: PlannedMove,
): Promise<PlannedTrip[]> {
  if (to === undefined) return [];
  let rereadBytes = 0;
  // After a reboot, only LVM can prove that a block device is unchanged.
  for (const { path, sizeBytes } of await metadata.vbds.list(domain)) {
    const isDevice = (await stat(path).catch(() => undefined))?.isBlockDevice();
    if (isDevice && (await logicalVolumeAt(path))?.showsActivation !== true) rereadBytes += sizeBytes;
  }
  const times = {
    ...(seconds !== undefined && { totalMs: 1000 * seconds }),
    ...(pauseMs !== undefined && { downtimeMs: pauseMs }),
  };
  return [{ name, to: to.host, toName: to.hostName, bytes, rereadBytes, ...times }];
}
