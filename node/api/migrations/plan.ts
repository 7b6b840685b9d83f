/**
 * Finds out, for each host, how much a migration of a VM to it would send, how long it would take, and whether the host
 * would refuse.
 */

import { createHash } from "node:crypto";
import { messageOf } from "../../../protocol/errors.ts";
import { layerName, layersOf, useOf } from "../../../protocol/layers.ts";
import { travellingConfig } from "../../../protocol/travelling-state.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { unlessHanging } from "../../../storage/files/hanging-disks.ts";
import { copiesOf } from "../../../storage/metadata/known-copies.ts";
import type { ReplicationRecord } from "../../../storage/metadata/records.ts";
import type { PlanRow, PlanVbd } from "../../contract/api.ts";
import type { BusyOptions } from "../../contract/fields.ts";
import { isUnfit } from "../../contract/nearest-host.ts";
import type { HostAsker } from "../../control/peers/host-requests.ts";
import type { PeerView } from "../../control/peers/peers.ts";
import { wordsOf } from "../../errors/peer-words.ts";
import { dataBytesOf } from "../../hypervisors/kernel/data-bytes.ts";
import type { Candidate, Foretold, HostDifference, PlannedProbe, Probe } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { filesOf } from "../domains/domain-detail.ts";
import { withoutSecrets } from "../domains/without-secrets.ts";
import { networkOutlook } from "../networks/network-outlook.ts";
import { protectionOf } from "../replication/replication-methods.ts";
import { dataWayTo } from "../ways/way-rows.ts";
import { differencesOf } from "./host-differences.ts";
import { type ReplicationEffects, replicationOutlook } from "./replication-outlook.ts";

type PlanLayer = NonNullable<PlanRow["layers"]>[number];

type Answer = {
  host: string;
  hostName: string;
  probe: PlannedProbe;
  reachable: boolean;
  effects?: ReplicationEffects;
};

const ASKED_MS = 30_000;
const ASKED_FOR_MS = 2_000;

export type PlanOptions = BusyOptions & {
  /** First measures how fast the links to these hosts are. */
  measure?: boolean | undefined;
  /**
   * Asks the hosts that probably need the least data, until this many of them would accept the VM. By default all hosts
   * are asked.
   */
  nearest?: number | undefined;
};

/** Describes a VM of this host as it is now, for a request to other hosts. */
export async function candidateOf(
  deps: ApiDeps,
  id: string,
): Promise<{ candidate: Candidate; state: string }> {
  const { name, hypervisor, memoryBytes, config, vbds, generation, state } = await deps
    .data()
    .domains.fitting(id);
  const files = filesOf({ vbds }, await deps.metadata.vbds.list(id));
  let bytesNeeded = 0;
  // A running guest may use a deleted file.
  for (const file of files)
    bytesNeeded +=
      (await unlessHanging(file.path, () => dataBytesOf([file])).catch(() => undefined)) ?? file.sizeBytes;
  const candidate = {
    domain: { id, name, hypervisor, memoryBytes, config: withoutSecrets({ hypervisor, config }), vbds },
    generation,
    bytesNeeded,
  };
  return { candidate, state };
}

/** Forecasts a migration of the VM to each host, or to the nearest ones. */
export async function plan(
  deps: ApiDeps,
  id: string,
  { measure = false, nearest, ...busy }: PlanOptions = {},
): Promise<PlanRow[]> {
  const { metadata, membership } = deps;
  const { candidate, state } = await candidateOf(deps, id);
  const differencesAt = await differencesOf(deps, id);
  const replications = await metadata.replications.list(id);
  const answers = await askInTurn(deps, { candidate, nearest }, async (peer) => {
    const asked = deps.peers.ask(peer.host);
    const [answer, differences] = await Promise.all([
      answerOf({ ...peer, asked }, { candidate, state }),
      differencesAt(peer.host, asked),
      asked.then(
        (asker) => learnMoves(deps, asker),
        () => undefined,
      ),
    ]);
    return { ...(await withPoints(deps, answer, { asked, replications })), differences };
  });
  const plans = await deps.data().plans.plan(
    id,
    answers.map(({ probe }) => probe),
  );
  const lacked = answers.map(({ probe }) => lackedLayers(candidate.domain.config, probe));
  const unmeasured = measure ? await measureLinks(deps, answers) : new Map<string, string>();
  const foretold = await deps.data().plans.forecast(
    id,
    answers.map(({ host }, index) => {
      const roundTripMs = membership.view(host)?.rttMs;
      const vbds = [...plans[index]!, ...lacked[index]!.map(asWholeDisk)];
      return { host, vbds, ...(roundTripMs !== undefined && { roundTripMs }) };
    }),
    busy,
  );
  const fresh = replications.length === 0 ? [] : await protectionOf(deps, id);
  const outlooks = await Promise.all(
    answers.map((answer) => ("copies" in answer.probe ? networkOutlook(deps, candidate.domain, answer) : [])),
  );
  const ways = await Promise.all(answers.map(({ host }) => dataWayTo(deps, host)));
  return answers.map(({ host, hostName, probe, reachable, differences, effects }, index) => {
    const [rows, layers] = [plans[index]!, lacked[index]!];
    const way = ways[index];
    const protection = fresh.find((copy) => copy.host === host);
    return {
      host,
      hostName,
      reachable,
      ...(way && { way }),
      vbds: rows,
      ...(layers.length > 0 && { layers }),
      bytes: [...rows, ...layers].reduce((sum, { bytes }) => sum + bytes, 0),
      ...("refusal" in probe
        ? { refusal: probe.refusal }
        : withReason(foretold[index]!, unmeasured.get(host))),
      ...(differences.length > 0 && { differences }),
      ...(outlooks[index]!.length > 0 && { networks: outlooks[index]! }),
      ...(protection && { protection }),
      ...effects,
    };
  });
}

/** Adds the recovery point of the host's replica to its answer, and what a migration would change of the replication. */
export async function withPoints(
  deps: ApiDeps,
  answer: Answer,
  { asked, replications }: { asked: Promise<HostAsker>; replications: readonly ReplicationRecord[] },
): Promise<Answer> {
  const { host, probe } = answer;
  if (!("copies" in probe)) return answer;
  const { exact: point, ...effects } = await replicationOutlook(deps, await asked, replications);
  const isThere = probe.copies.every(({ kind }) => kind !== "none");
  return { ...answer, effects, ...(point && isThere && { probe: { ...probe, exact: { host, point } } }) };
}

type Compared = Answer & { differences: readonly HostDifference[] };

/**
 * Asks all hosts at once. With `nearest`, asks them in batches of that size, the likeliest first, until `nearest` hosts
 * would take the VM. Returns the answers sorted by host name.
 */
async function askInTurn(
  deps: ApiDeps,
  { candidate, nearest }: { candidate: Candidate; nearest: number | undefined },
  askOne: (peer: PeerView) => Promise<Compared>,
): Promise<Compared[]> {
  const all = deps.peers.views();
  const isForAll = nearest === undefined || all.length <= nearest;
  const { domain, bytesNeeded } = candidate;
  const left = isForAll ? [...all] : await likelyFirst(deps, { id: domain.id, bytesNeeded });
  const answers: Compared[] = [];
  for (let takers = 0; left.length > 0 && (isForAll || takers < nearest); ) {
    answers.push(...(await Promise.all(left.splice(0, isForAll ? left.length : nearest).map(askOne))));
    takers = answers.filter(({ probe, differences }) => "copies" in probe && !isUnfit(differences)).length;
  }
  return answers.sort((a, b) => (a.hostName < b.hostName ? -1 : 1));
}

/** Asks whether the host would take the VM. Never rejects. */
export async function answerOf(
  { host, hostName, asked }: Pick<PeerView, "host" | "hostName"> & { asked: Promise<HostAsker> },
  request: { candidate: Candidate; state: string },
): Promise<Answer> {
  try {
    const probe = await probeOf(await asked, request);
    const told = "refusal" in probe ? { refusal: wordsOf(hostName, probe.refusal) } : probe;
    return { host, hostName, probe: told, reachable: true };
  } catch (error) {
    return { host, hostName, probe: { refusal: messageOf(error) }, reachable: false };
  }
}

/** Asks whether the host would take the VM. */
function probeOf(
  asker: Pick<HostAsker, "probe">,
  { candidate, state }: { candidate: Candidate; state: string },
): Promise<Probe> {
  const { domain } = candidate;
  const travelling = { ...domain, config: travellingConfig(state, domain.config) };
  return asker.probe({ ...candidate, domain: travelling }, AbortSignal.timeout(ASKED_MS));
}

/**
 * Asks a host how fast its migrations to this host were. This improves the forecast for a migration to that host.
 * Never rejects.
 */
export async function learnMoves({ data }: Pick<ApiDeps, "data">, asker: HostAsker): Promise<void> {
  try {
    await data().plans.learnMoves(
      asker.host,
      await asker.ask("moves", {}, AbortSignal.timeout(ASKED_FOR_MS)),
    );
  } catch {
    // The host does not answer. The forecast is then made without its answer.
  }
}

/**
 * Measures one link after the other, because all of them share this host's own network link. Returns the reasons why
 * some could not be measured.
 */
async function measureLinks(deps: ApiDeps, answers: readonly Answer[]): Promise<Map<string, string>> {
  const failures = new Map<string, string>();
  for (const { host, probe } of answers) {
    const failure = "copies" in probe ? await deps.data().plans.measureLink(host) : undefined;
    if (failure !== undefined) failures.set(host, failure);
  }
  return failures;
}

function withReason(
  foretold: Foretold,
  failure = "its link was never measured",
): Foretold & Pick<PlanRow, "noForecast"> {
  return foretold.forecast === undefined ? { ...foretold, noForecast: failure } : foretold;
}

/** Returns the VM's layers (base images, CDs, kernels) that the probed host lacks, without duplicates. */
export function lackedLayers(config: string, probe: Probe): PlanLayer[] {
  const lacked = "copies" in probe ? new Set(probe.layers) : [];
  return [...lacked].flatMap((sha256) => {
    const layer = layersOf({ config }).find((each) => each.sha256 === sha256);
    return layer === undefined ? [] : { name: layerName(layer), use: useOf(layer), bytes: layer.sizeBytes };
  });
}

/** Represents a layer in the forecast as a disk of the same size that must be sent in full. */
export function asWholeDisk({ name, use, bytes }: PlanLayer): PlanVbd {
  return { name, rung: "allocated", reason: use, blocks: blockCountOf(bytes), bytes };
}

/**
 * Returns the hosts to which the VM could go, the likeliest first: those with a copy, the newest copy first; then those
 * with room for it. Leaves out hosts that are dead or have left, unless there are no others.
 */
export async function likelyFirst(
  { metadata, membership, peers }: Pick<ApiDeps, "metadata" | "membership" | "peers">,
  { id, bytesNeeded }: { id: string; bytesNeeded: number },
): Promise<PeerView[]> {
  const members = new Map(membership.views().map((view) => [view.host, view]));
  const known = copiesOf(await metadata.replicas.list(id), await metadata.replications.list(id));
  const copies = new Map(known.map(({ host, generation }) => [host, generation]));
  const ranked = peers.views().map((peer) => {
    const { status, freeBytes = 0 } = members.get(peer.host) ?? {};
    return {
      peer,
      isAway: status === "dead" || status === "left",
      generation: copies.get(peer.host) ?? 0,
      hasRoom: freeBytes >= bytesNeeded,
      share: shareOf(peer.host, { id, freeBytes }),
    };
  });
  const present = ranked.filter(({ isAway }) => !isAway);
  return (present.length > 0 ? present : ranked)
    .sort((a, b) => b.generation - a.generation || Number(b.hasRoom) - Number(a.hasRoom) || b.share - a.share)
    .map(({ peer }) => peer);
}

/**
 * A pseudo-random score for a host and a VM, weighted by the host's free space (rendezvous hashing). It spreads the VMs
 * of a drained host over many hosts.
 */
function shareOf(host: string, { id, freeBytes }: { id: string; freeBytes: number }): number {
  const drawn = createHash("sha256").update(`${id} ${host}`).digest().readUInt32BE();
  return -freeBytes / Math.log((drawn + 1) / (2 ** 32 + 1));
}
