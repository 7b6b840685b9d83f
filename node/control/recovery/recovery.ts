/**
 * `sojourn recover` in the control process: asks both hosts of a migration, decides, does this host's part and asks
 * the other host to do its own, until nothing is left to do.
 *
 * It also acts without a user. If another host publishes that it owns one of this host's VMs, under a higher generation
 * (a number that grows with each move), this host checks that. If it is true, this host gives the VM up.
 */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Point } from "../../../protocol/messages.ts";
import {
  adoptionOf,
  type Decision,
  decide,
  highest,
  NOBODY,
  type Testimony,
} from "../../../protocol/recovery.ts";
import type { Generation } from "../../../protocol/units.ts";
import { unsavedWarning } from "../../../protocol/unsaved-disks.ts";
import { type PostCopy, postCopyOf } from "../../../storage/metadata/journal-queries.ts";
import type { CustodyReport, RecoverReport } from "../../contract/api.ts";
import { ApiError } from "../../errors/control-errors.ts";
import { NodeError } from "../../errors/errors.ts";
import { lostSourceRemedy, lostSourceText } from "../../errors/lost-source.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import { withHostNames } from "../peers/host-names.ts";
import { newerCopy, refuseAlive, refuseOlder } from "./adoption-checks.ts";
import { ClaimChecks } from "./claim-checks.ts";
import { type Copy, datedCopy, surveyCopies } from "./copies.ts";
import { type ArrivalSource, doubtOfArrival } from "./custody-arrival.ts";
import { lookUpCustody } from "./custody-lookup.ts";
import { recoverElsewhere, recoverLost } from "./elsewhere.ts";
import { isLostIn, type Setback, setbacksIn } from "./lost-points.ts";
import { describeStates, olderStateOf, refuseOlderState } from "./older-state.ts";
import { OvertakenArrivals } from "./overtaken-arrivals.ts";
import { outcomeOf, told } from "./recover-report.ts";
import { type LocalDeps, type RecoveryDeps, recoveryParts } from "./recovery-deps.ts";
import { ReplacedCopies } from "./replaced-copies.ts";
import { answerRecovery, type Custody, type RecoveryAnswers } from "./requests.ts";
import { FOUND_FOR_MS, Rivals } from "./rivals.ts";

type AdoptRequest = {
  reason: string;
  user: string;
  althoughAlive?: boolean;
  althoughOlder?: boolean;
  dropPoints?: boolean;
  point?: string;
};
export type RecoverRequest = { adopt?: AdoptRequest };

type Turning = {
  peer: string | undefined;
  mayAsk: boolean;
  adopt?: AdoptRequest | undefined;
  /** If set, the recovery may carry out only this kind of decision. It stops when another kind would be needed. */
  only?: Decision["do"];
};

type Outcome = {
  did: string[];
  found: string[];
  decision: Decision;
  mine: Testimony;
  /** The VM's owner: the host that claims it under the highest generation, a number that grows with each move. */
  claim: Testimony["claim"];
  /** Undefined if the other host does not answer. */
  theirs: Testimony | undefined;
};

type Ends = {
  peer: string | undefined;
  mine: Testimony;
  theirs: Custody | undefined;
  heard: number;
  decision: Decision;
  claim: Testimony["claim"];
};

const ASK_TIMEOUT_MS = 5_000;
const TURN_TIMEOUT_MS = 30_000;
/** Maximum number of steps of one recovery. It needs two at most, and a few more if the VM changes meanwhile. */
const TURNS_MAX = 6;

/** How long this host waits before it asks again for a signature in a signed ownership history. */
const SIGNATURE_RETRY_MS = 60_000;

export class Recovery {
  readonly #deps: RecoveryDeps;
  readonly #checks: ClaimChecks;
  readonly #rivals: Rivals;
  readonly #replaced: ReplacedCopies;
  readonly #overtaken: OvertakenArrivals;
  readonly #started = Promise.withResolvers<void>();
  #isStarted = false;

  constructor(deps: RecoveryDeps) {
    this.#deps = deps;
    this.#rivals = new Rivals({
      ...deps,
      testify: (domain) => deps.data().recovery.testify(domain),
      idle: async (records) => {
        const looks = await deps
          .data()
          .status.reportAll(records.map((record) => ({ record, generations: [] })));
        const isIdle = (index: number): boolean => {
          const look = looks[index];
          return look !== undefined && look.hypervisorState !== "running";
        };
        return records.filter((_, index) => isIdle(index)).map(({ id }) => id);
      },
      giveUp: async (domain, owner) => {
        await this.#turns(domain, { peer: owner, mayAsk: false, only: "fence" });
      },
    });
    this.#replaced = new ReplacedCopies(deps);
    this.#overtaken = new OvertakenArrivals(deps);
    this.#checks = new ClaimChecks({
      ...deps,
      check: (domain) => this.#check(domain),
      checkAll: (domains) => this.#checkAll(domains),
    });
  }

  /** Creates the `Recovery` of a running daemon, which asks other hosts over the control connections. */
  static over(view: Parameters<typeof recoveryParts>[0], deps: LocalDeps): Recovery {
    const recovery = new Recovery(recoveryParts(view, deps));
    view.placements.onChange((domain) => recovery.heard(domain));
    return recovery;
  }

  /** Answers other hosts' requests about VMs. Call it before the network starts. */
  async serve(network: KeyedNetwork): Promise<void> {
    await answerRecovery(network, this.#answers);
    network.onConnection(({ peer }) => {
      this.#started.promise
        .then(() => this.#rivals.met(peer))
        .then((domains) => this.#checks.met(domains))
        .catch((error: unknown) =>
          this.#deps.log.warn("a host that has connected could not be asked whether it took over VMs", {
            peer,
            error,
          }),
        );
    });
  }

  /**
   * From now on, checks regularly whether other hosts own VMs that this host believes to be its own. Call it when hosts
   * can be asked.
   */
  async start(): Promise<void> {
    this.#isStarted = true;
    this.#started.resolve();
    this.#replaced.check();
    this.#overtaken.check();
    await this.#checks.start();
  }

  /** Stops all checks. It may be called before `start`, and more than once. */
  async stop(): Promise<void> {
    await Promise.all([this.#checks.stop(), this.#replaced.stop(), this.#overtaken.stop()]);
  }

  get #answers(): RecoveryAnswers {
    return {
      custody: (domain) => this.#custody(domain),
      claims: async ({ domains }) => {
        const records = await Promise.all(domains.map((domain) => this.#deps.metadata.domains.get(domain)));
        return records.map((record) =>
          record ? { owner: record.owner, generation: record.generation } : null,
        );
      },
      chain: ({ domain }) => this.#deps.custody.chain(domain),
      signed: ({ certificates }, peer) => this.#deps.custody.signed(peer, certificates),
      recover: async ({ domain }) => {
        const found = await this.#deps.data().recovery.find(domain);
        // Another host has asked this one, but there is no copy of the VM here either. Refuse: a request is forwarded
        // only once.
        if (found === undefined) return recoverLost(this.#deps, domain);
        return this.#recoverHere(found, {});
      },
      "your-turn": async ({ domain }, peer) => ({
        did: (await this.#turns(domain, { peer, mayAsk: false })).did,
      }),
    };
  }

  /** Returns the VM's signed ownership history and the problems in it. Throws DOMAIN_UNKNOWN. */
  custody(query: string): Promise<CustodyReport> {
    return lookUpCustody({ ...this.#deps, find: (name) => this.#find(name) }, query);
  }

  /**
   * Fetches the signed records of the VM's moves that this host lacks, if another host has them. Call it before the VM
   * moves on. Throws DOMAIN_OUTDATED, because a move would replace the newer copy of another host.
   */
  async knowCustody(domain: string): Promise<void> {
    await refuseOlderState(this.#deps, domain);
    await this.#deps.custody.reach(domain);
  }

  /**
   * Throws DOMAIN_OUTDATED if this host's disks are older than the VM's last state and no guest is using them. Call it
   * before saving the disks as the VM's current state.
   */
  async refuseOutdatedDisks(domain: string): Promise<void> {
    await this.#deps.ownPast();
    if ((await olderStateOf(this.#deps, domain)) === undefined) return;
    const { guest } = await this.#deps.data().recovery.testify(domain);
    if (guest === "none") await refuseOlderState(this.#deps, domain);
  }

  /**
   * Returns the host from which the VM came when `generation` began. The certificates stored here say this; undefined
   * if none of them does.
   */
  async cameFrom(
    domain: string,
    generation: Generation,
  ): Promise<{ name: string; timeMs: number } | undefined> {
    const { custody, nameOf } = this.#deps;
    const chain = await custody.chain(domain);
    const last = chain.find(({ certificate }) => certificate.generation === generation)?.certificate;
    return last && { name: nameOf(last.from), timeMs: last.timeMs };
  }

  /** Resolves when this host has heard from other hosts which VMs exist, or they have failed to answer. */
  knowPlacements(): Promise<void> {
    return this.#deps.ownPast();
  }

  /** Asks all hosts, this one too, for their complete copies of the VM. `silent`: the members that could not say. */
  async copies(domain: string): Promise<{ copies: Copy[]; silent: string[] }> {
    const { self, data, isMember } = this.#deps;
    const { copies, silent } = await surveyCopies(this.#deps, domain);
    const { replica: generation } = await data().recovery.testify(domain);
    const own =
      generation === undefined ? undefined : await datedCopy(this.#deps, domain, { host: self, generation });
    return {
      copies: own === undefined ? copies : [own, ...copies],
      silent: silent.filter((host) => host !== self && isMember(host)),
    };
  }

  doubtOfArrival(domain: string, source: ArrivalSource): Promise<string | undefined> {
    return doubtOfArrival(this.#deps, { domain, source });
  }

  /** Whether `owner`'s ownership history has an adoption from a state older than `point`. False without a history. */
  async isPointLost(
    domain: string,
    { owner, point }: { owner: string; point: Point },
  ): Promise<boolean | "unknown"> {
    const { chain } = (await this.#deps.custody.shownBy(owner, domain)) ?? {};
    if (chain === undefined) return "unknown";
    return isLostIn(
      chain.map(({ certificate }) => certificate),
      point,
    );
  }

  /** See `setbacksIn`. Asks the VM's owner if this host lacks the certificate of `generation`. */
  async setbacks(domain: string, generation: Generation): Promise<Setback[]> {
    const { custody, metadata, self, isAlive } = this.#deps;
    const owner = (await metadata.domains.get(domain))?.owner ?? self;
    if (owner === self) await custody.reach(domain);
    const own = await custody.chain(domain);
    const isKnown = generation <= (own.at(-1)?.certificate.generation ?? 1);
    const shown =
      isKnown || owner === self || !isAlive(owner) ? undefined : await custody.shownBy(owner, domain);
    return setbacksIn(
      (shown?.chain ?? own).map(({ certificate }) => certificate),
      generation,
    );
  }

  /** Returns the former owner's name after an `--adopt`, as long as that host has not given the VM up. */
  async unfenced(domain: string): Promise<string | undefined> {
    const { custody, self, nameOf, isMember } = this.#deps;
    const adoptions = (await custody.chain(domain)).filter(
      ({ certificate }) => certificate.kind === "adopted",
    );
    for (const host of new Set(adoptions.map(({ certificate }) => certificate.from))) {
      if (host === self || !isMember(host)) continue;
      const answer = await this.#ask(host, domain);
      if (answer === undefined || answer.testimony.claim?.owner === host) return nameOf(host);
    }
    return undefined;
  }

  /**
   * Finishes or undoes an interrupted handover, or adopts the VM (takes it over for this host). Throws DOMAIN_UNKNOWN,
   * NO_COPY_HERE, PEER_REFUSED, OWNERSHIP_UNCERTAIN, USAGE.
   */
  async recover(query: string, { adopt }: RecoverRequest): Promise<RecoverReport> {
    const { data, nameOf } = this.#deps;
    try {
      const found = await data().recovery.find(query);
      const report = found ? this.#recoverHere(found, { adopt }) : this.#elsewhere(query, { adopt });
      return withHostNames(await report, nameOf);
    } catch (error) {
      throw new ApiError(withHostNames(nodeErrorOf(error).toBody(), nameOf), { cause: error });
    }
  }

  async #recoverHere(
    { id, name, description }: { id: string; name: string; description: { config: string } },
    { adopt }: { adopt?: RecoverRequest["adopt"] | undefined },
  ): Promise<RecoverReport> {
    this.#refuseReplaced({ id, name });
    const warning = await this.#removedWarning(id);
    const first = await this.#deps.data().recovery.testify(id);
    const peer = this.#peerOf(id, first);
    const turns = await this.#turns(id, { peer, mayAsk: true, adopt });
    const { found, did, decision, mine } = turns;
    const owners = await this.#recoverArrival(id, turns);
    if (owners !== undefined) return owners;
    const newer = decision.do === "wait" ? await newerCopy(this.#deps, id, mine) : undefined;
    const outcome = outcomeOf({ ...turns, name, newer }, this.#deps);
    const older = await olderStateOf(this.#deps, id);
    if (older !== undefined) found.push(describeStates(older, this.#deps.nameOf));
    const mayLack = turns.theirs === undefined && mine.incoming?.missingBlocks !== 0;
    const lacks = mayLack ? await this.#lostSourceWarning(id) : undefined;
    const unsaved = outcome.adoption && unsavedWarning("The replica", description);
    const advice = [outcome.advice, unsaved, warning, lacks].filter((part) => part !== undefined).join(". ");
    // `wait` tells the user that all is not well, as for any migration whose other end is silent.
    const decided = lacks !== undefined && decision.do === "nothing" ? "wait" : decision.do;
    return { domain: id, name, found, did, decision: decided, ...outcome, advice };
  }

  /** Asks the VM's owner if the VM is still in post-copy from a third host: only the owner knows whether that goes on. */
  async #recoverArrival(
    id: string,
    { decision, did, claim, theirs }: Outcome,
  ): Promise<RecoverReport | undefined> {
    const { self, asker } = this.#deps;
    if (decision.do !== "nothing" || did.length > 0 || theirs === undefined) return undefined;
    const { host, incoming } = theirs;
    if (claim?.owner !== host || incoming?.phase !== "owner" || incoming.peer === self) return undefined;
    return asker.ask(host, "recover", { domain: id }, AbortSignal.timeout(TURN_TIMEOUT_MS));
  }

  async #lostSourceWarning(id: string): Promise<string | undefined> {
    const { hostName, nameOf, isMember } = this.#deps;
    const { name, source, point } = (await this.#postCopy(id)) ?? {};
    if (name === undefined || source === undefined) return undefined;
    const facts = { name, hostName, source: nameOf(source), isMember: isMember(source) };
    return `WARNING: ${lostSourceText(facts)}. What to do: ${lostSourceRemedy(facts, point)}`;
  }

  /** Returns the recovery point that a VM without its source has kept here, unless another host has a newer replica. */
  async newestFallback(id: string): Promise<string | undefined> {
    const mine = await this.#asReplica(id, await this.#testify(id));
    if (mine === undefined || (await newerCopy(this.#deps, id, mine)) !== undefined) return undefined;
    return (await this.#postCopy(id))?.point;
  }

  /** Returns the VM's post-copy on this host. `point`: the recovery point that it has kept. */
  async #postCopy(id: string): Promise<(PostCopy & { point: string | undefined }) | undefined> {
    const { metadata, data } = this.#deps;
    const record = await metadata.domains.get(id);
    const postCopy = record && (await postCopyOf(metadata, record));
    return postCopy && { ...postCopy, point: await data().recovery.fallback(id) };
  }

  /**
   * Returns this host's report as it will be once the VM has gone back to its recovery point. Undefined unless the VM has
   * kept one, and lacks blocks that can never arrive.
   */
  async #asReplica(id: string, mine: Testimony): Promise<Testimony | undefined> {
    const { source, generation, point } = (await this.#postCopy(id)) ?? {};
    if (source === undefined || point === undefined || this.#deps.isMember(source)) return undefined;
    const claim = { owner: source, generation: generation! + 1 };
    return { ...mine, claim, guest: "none", incoming: undefined, replica: Number.parseInt(point, 10) };
  }

  /**
   * Warns of a second guest if this host's replica belongs to a removed VM. Its adoption is not refused, because the
   * remedy of DOMAIN_REPLACED leads to it.
   */
  async #removedWarning(id: string): Promise<string | undefined> {
    const { metadata, claimants, nameOf } = this.#deps;
    const record = await metadata.domains.get(id);
    if (record?.state !== "gone" || claimants(id).length > 0) return undefined;
    const create = toType`sojourn create NAME --hypervisor ${record.hypervisor} --memory SIZE --image FILE`;
    return `WARNING: ${record.name} was removed or released. A released VM may still run on ${nameOf(record.owner)}, outside Sojourn, and an adoption then starts a second guest: check that there. To make a new VM of a replica's disk instead, type ${create}`;
  }

  /** Throws DOMAIN_REPLACED if a backup was restored in place of this VM, which no host has any more. */
  #refuseReplaced({ id, name }: { id: string; name: string }): void {
    const { claimants, relativesOf } = this.#deps;
    const [successor] = claimants(id).length === 0 ? relativesOf(id) : [];
    if (successor === undefined) return;
    throw new NodeError("DOMAIN_REPLACED", {
      name,
      domain: id,
      successor: successor.domain,
      host: successor.hostName,
    });
  }

  /** Recovers a VM of which this host has no copy, by asking the host that says it has the VM. */
  async #elsewhere(
    query: string,
    { adopt }: { adopt?: RecoverRequest["adopt"] | undefined },
  ): Promise<RecoverReport> {
    const found = await this.#find(query);
    if (found?.owner === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
    if (found.owner === this.#deps.self && adopt === undefined) return recoverLost(this.#deps, found.id);
    const { id, name, owner } = found;
    return recoverElsewhere(this.#deps, { id, name, owner }, { isAdoption: adopt !== undefined });
  }

  /**
   * Checks whether another host has adopted (taken over) a VM of this host. Call it before this host starts, boots or
   * thaws the VM. If another host proves that it has adopted the VM, gives the VM up. Returns the hosts that may have
   * adopted it and do not answer. Throws OWNERSHIP_UNCERTAIN, HOST_TWICE, HOST_EXCLUDED.
   */
  async mayRun(domain: string): Promise<string[]> {
    await this.#started.promise;
    const silent = await this.#rivals.refuse(domain);
    // Only now: the dials to those hosts tell this one whether it is excluded.
    if (this.isExcluded()) await this.#refuseAdoptable(domain);
    return silent;
  }

  isExcluded(): boolean {
    return this.#deps.isExcluded();
  }

  /** No member tells an excluded host of an adoption, so each VM with a copy elsewhere may run there. */
  async #refuseAdoptable(domain: string): Promise<void> {
    const { metadata, self, dataDir } = this.#deps;
    const vm = await metadata.domains.get(domain);
    if (vm?.owner === self && (await this.#rivals.hostsThatHad(domain)).some((host) => host !== self))
      throw new NodeError("HOST_EXCLUDED", { domain: vm.name, dataDir, copy: "replica" });
  }

  /**
   * Checks whether another host owns this VM of this host. If the other host proves that, this host gives the VM up.
   */
  heard(domain: string): void {
    // Before `start`, do nothing: `start` checks all VMs anyway.
    if (!this.#isStarted) return;
    this.#checks.heard(domain);
    this.#replaced.heard(domain);
    this.#overtaken.check();
  }

  /** Checks the VM's ownership, and returns the time until the next check. */
  async #check(domain: string): Promise<number> {
    const { claims } = await this.#rivals.look(domain);
    const isSigned = await this.#deps.custody.complete(domain);
    if (claims.length > 0) return 0;
    // A host that did not answer needs no early retry: the VM is checked again as soon as that host connects.
    return isSigned ? FOUND_FOR_MS : SIGNATURE_RETRY_MS;
  }

  /** Like `#check` for many VMs. Leaves out those that have to be checked one by one. */
  async #checkAll(domains: readonly string[]): Promise<ReadonlyMap<string, number>> {
    const open = await this.#rivals.reportAll(domains);
    const signed = await this.#deps.custody.completeAll(domains.filter((domain) => !open.has(domain)));
    return new Map(
      [...signed].map(([domain, isSigned]) => [domain, isSigned ? FOUND_FOR_MS : SIGNATURE_RETRY_MS]),
    );
  }

  /**
   * Finds a VM that this host has a record of or has heard of. `owner`: the host that has the VM, according to the
   * newest record.
   */
  async #find(query: string): Promise<{ id: string; name: string; owner: string | undefined } | undefined> {
    const { metadata, claimants, heardOf } = this.#deps;
    // The data process also knows VMs of unfinished migrations. Ask it last: it may wait for a disk.
    const found =
      (await metadata.domains.find(query)) ??
      (await this.#deps.data().recovery.find(query)) ??
      heardOf(query);
    if (found === undefined) return undefined;
    const { id, name } = found;
    const record = await metadata.domains.get(id);
    const [claim] = claimants(id);
    const isNewer = claim !== undefined && claim.generation > (record?.generation ?? 0);
    return { id, name, owner: isNewer ? claim.host : record?.owner };
  }

  async #custody(domain: string): Promise<Custody> {
    const data = this.#deps.data();
    const found = await data.recovery.find(domain);
    return { testimony: await data.recovery.testify(domain), description: found?.description };
  }

  /**
   * Returns what this host's journal and hypervisor say. If this host once published a later generation than the
   * journal has, adds that.
   */
  async #testify(id: string): Promise<Testimony> {
    const mine = await this.#deps.data().recovery.testify(id);
    const later = this.#deps.laterStay(id, mine.claim?.generation ?? 0);
    return later ? { ...mine, had: later.generation } : mine;
  }

  /**
   * Asks both hosts of a migration about the VM, and decides what to do. Ignores hosts in `liars`, which said that they
   * own the VM and did not prove it.
   */
  async #ends(id: string, peer: string | undefined, liars: readonly string[]): Promise<Ends> {
    const mine = await this.#testify(id);
    const theirs = peer === undefined ? undefined : await this.#ask(peer, id);
    const others = this.#deps.claimants(id).filter(({ host }) => host !== mine.host && !liars.includes(host));
    const heard = Math.max(0, ...others.map(({ generation }) => generation));
    const decision = decide({ mine, theirs: theirs?.testimony ?? "unreachable", heard });
    const known = highest(mine, theirs?.testimony);
    const [said] = others;
    // If this host owns the VM according to its own journal, it is not enough that another host says the opposite. The
    // other host has to prove it.
    const isSaid = theirs === undefined && known?.owner !== mine.host && heard > (known?.generation ?? 0);
    const claim = isSaid ? { owner: said!.host, generation: heard } : known;
    return { peer, mine, theirs, heard, decision, claim };
  }

  async #turns(id: string, { peer, mayAsk, adopt, only }: Turning): Promise<Outcome> {
    const { self, asker } = this.#deps;
    const did: string[] = [];
    const found: string[] = [];
    const liars: string[] = [];
    for (let turn = 0; ; turn++) {
      const ends = await this.#ends(id, liars.length === 0 ? peer : undefined, liars);
      const { mine, decision, claim } = ends;
      if (turn === 0) found.push(...told(ends, this.#deps));
      const end = { did, found, decision, mine, claim, theirs: ends.theirs?.testimony };
      const adopted = adopt === undefined ? undefined : await this.#adopt(id, ends, adopt);
      adopt = undefined;
      if (adopted !== undefined) {
        found.push(...adopted.found);
        did.push(adopted.did);
        continue;
      }
      if (!("at" in decision) || turn >= TURNS_MAX || (only ?? decision.do) !== decision.do) return end;
      if (decision.at === self) {
        const unprovedReason = await this.#unprovedReason(id, decision, mine);
        if (unprovedReason === undefined) did.push(...(await this.#carryOut(id, ends)));
        else {
          found.push(this.#disbelieve(id, peer!, unprovedReason));
          if (only !== undefined) return end;
          // This host does not believe the other one's claim, so decide again without the other host.
          liars.push(peer!);
        }
      } else {
        // The other host has to take the next step. If this recovery was itself requested by the other host, return,
        // because that host continues by itself. Otherwise tell it that it is its turn.
        if (!mayAsk || peer === undefined) return end;
        const theirs = await asker.ask(
          peer,
          "your-turn",
          { domain: id },
          AbortSignal.timeout(TURN_TIMEOUT_MS),
        );
        did.push(...theirs.did);
      }
      if (decision.do === "finish-handover") return end;
    }
  }

  /**
   * Adopts the VM at the operator's request. Returns undefined if the two hosts' journals already settle who owns it.
   * Throws USAGE if the other host answers or is alive, or if another host has a newer copy. Throws HOST_EXCLUDED.
   */
  async #adopt(
    id: string,
    ends: Ends,
    { althoughAlive, althoughOlder = false, ...word }: AdoptRequest,
  ): Promise<{ found: string[]; did: string } | undefined> {
    const { nameOf, hostName, dataDir } = this.#deps;
    const { peer, theirs, decision } = ends;
    const asReplica = theirs === undefined ? await this.#asReplica(id, ends.mine) : undefined;
    const mine = asReplica ?? ends.mine;
    const failover = this.#deps.failover?.();
    const heard = Math.max(ends.heard, (await failover?.beforeAdoption(id)) ?? 0);
    const rival = theirs?.testimony;
    const isNeeded = adoptionOf({ mine, theirs: rival ?? "unreachable", heard }) !== undefined;
    // `--adopt` cannot take the VM away from a host that has proved its ownership.
    const isMineToDo = "at" in decision && decision.at === mine.host;
    const isProved = isMineToDo && (await this.#unprovedReason(id, decision, mine)) === undefined;
    if (rival !== undefined && (!isNeeded || isProved)) {
      const reason = `${nameOf(peer!)} answers, so no adoption is needed: run \`recover\` without --adopt`;
      throw new NodeError("USAGE", { reason });
    }
    if (!isNeeded) return undefined;
    if (asReplica === undefined) await this.#deps.data().recovery.checkReplica(id);
    if (rival === undefined && peer !== undefined && althoughAlive !== true)
      await refuseAlive(this.#deps, peer);
    const found = await refuseOlder(this.#deps, id, { mine, althoughOlder, point: word.point });
    // Only now, as in `mayRun`. To an excluded host, an owner that runs the VM seems to be down.
    if (this.isExcluded()) {
      const domain = (await this.#find(id))?.name ?? id;
      throw new NodeError("HOST_EXCLUDED", { domain, dataDir, copy: "original disks" });
    }
    const known = Math.max(heard, mine.had ?? 0, this.#deps.removedIn(id));
    const choice = (althoughOlder || word.point !== undefined) && { isChosen: true };
    const adopt = () =>
      this.#deps.data().recovery.adopt(id, {
        ...word,
        ...choice,
        ...(asReplica && { isSourceLost: true }),
        heard: known,
        rival,
      });
    const { did } = await (failover?.adopting(id, adopt) ?? adopt());
    return { found, did: `${hostName} ${did}` };
  }

  async #carryOut(id: string, { mine, theirs, decision }: Ends): Promise<string[]> {
    const data = this.#deps.data();
    if (decision.do === "resume" || decision.do === "boot") await this.mayRun(id);
    const heard = { asked: mine, theirs: theirs?.testimony ?? mine, description: theirs?.description };
    const deed =
      theirs === undefined ? await data.recovery.carryOutAlone(id) : await data.recovery.carryOut(id, heard);
    return "did" in deed ? [`${this.#deps.hostName} ${deed.did}`] : [];
  }

  #disbelieve(domain: string, by: string, unprovedReason: string): string {
    const { log, nameOf, hostName } = this.#deps;
    log.error("another host claims a VM of this host without proof, and is ignored", {
      domain,
      by,
      doubt: unprovedReason,
    });
    return `${nameOf(by)} says that ${hostName} no longer owns the VM, but cannot prove it: ${unprovedReason}`;
  }

  /**
   * Returns the reason why this host does not give up its own VM, although `decision` says so; undefined if the other
   * host has proved its claim.
   */
  async #unprovedReason(
    domain: string,
    decision: Extract<Decision, { at: string }>,
    { claim }: Testimony,
  ): Promise<string | undefined> {
    if (claim?.owner !== this.#deps.self) return undefined;
    if (decision.do === "renounce") return "this host owns it, according to its own records";
    if (decision.do !== "fence") return undefined;
    return this.#rivals.unprovedReason(domain, { host: decision.owner, generation: decision.generation });
  }

  async #ask(peer: string, domain: string): Promise<Custody | undefined> {
    try {
      return await this.#deps.asker.custody(peer, domain, AbortSignal.timeout(ASK_TIMEOUT_MS));
    } catch (error) {
      this.#deps.log.info("the other end does not answer", {
        peer,
        domain,
        reason: messageOf(error),
      });
      return undefined;
    }
  }

  /**
   * Returns the other host to ask: the other end of an unfinished migration, or else the host that has the VM or says
   * so.
   */
  #peerOf(domain: string, { outgoing, incoming, claim }: Testimony): string | undefined {
    const { self } = this.#deps;
    if (outgoing !== undefined && (outgoing.phase === "handed-over" || incoming === undefined))
      return outgoing.peer;
    if (incoming !== undefined) return incoming.peer;
    const rival = this.#deps.claimants(domain).find(({ host }) => host !== self);
    if (claim !== undefined && claim.owner !== self) {
      if (claim.owner === NOBODY) return rival?.host;
      // The owner in this host's journal may be outdated. Prefer a host that claims the VM under a higher generation, a
      // number that grows with each move.
      return rival !== undefined && rival.generation > claim.generation ? rival.host : claim.owner;
    }
    return rival?.host;
  }
}
