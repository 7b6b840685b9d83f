/** Checks and mends stored copies (CHECKS.md). Each host checks its own; any host can ask all of them to do so. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { layersOf } from "../../../protocol/layers.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { CheckSettings } from "../../config/check-settings.ts";
import { doubtNote, placeOf, withoutRepeatedDoubts } from "../../contract/check-words.ts";
import type {
  CheckProgress,
  CopyCheck,
  Finding,
  Resolution,
  ResolvedConflicts,
} from "../../contract/schemas/checks.ts";
import { NodeError } from "../../errors/errors.ts";
import type { CheckSide, DoubtedBlocks, Holders } from "../../ipc/check-side.ts";
import { formatSize } from "../../system/sizes.ts";
import type { Network } from "../../transport/network.ts";
import type { DataDeps } from "../deps.ts";
import { hangingDiskOf } from "../domains/disks/answering-disks.ts";
import type { Comparison, DamageFilter } from "../transfer/block-reader.ts";
import type { LiveReading, ReadChecker } from "../transfer/read-checker.ts";
import { AcceptedBlocks } from "./accepted-blocks.ts";
import { type AnswersDeps, checkAnswers } from "./check-answers.ts";
import { answerChecks, CheckLinks, type LinksDeps } from "./check-links.ts";
import { CheckResults, emptyTally, isSameCopy } from "./check-results.ts";
import { allRows, exposureOf, rowsOf, withMissingReplica } from "./check-rows.ts";
import { CheckRuns, type Reach } from "./check-runs.ts";
import { checkOnSchedule } from "./check-schedule.ts";
import { CheckedReads } from "./checked-reads.ts";
import { resolveConflicts } from "./conflicts.ts";
import { SoundBlocksFilter } from "./damage-filter.ts";
import { DoubtSharing } from "./doubt-sharing.ts";
import { Doubts } from "./doubts.ts";
import { copiesOnHost, layersCopy, liveDisksOf } from "./host-copies.ts";
import { markKnownDamage, type SummedDisk } from "./known-damage.ts";
import { acceptDamaged } from "./live-check.ts";
import { LiveWrites } from "./live-writes.ts";
import { fetchMatching } from "./matching-blocks.ts";
import { findingsOfDoubts, openDoubts } from "./open-doubts.ts";
import { type Answers, DOUBTS_PROTOCOL } from "./requests.ts";
import type { StoredCopy } from "./stored-copy.ts";
import { TakeoverChecks } from "./takeover-checks.ts";

export type ChecksDeps = Omit<AnswersDeps, "doubts"> &
  LinksDeps &
  DataDeps<"log"> & { settings: CheckSettings };

/** A call of `everywhere`, with the progress of each host. */
type Call = { left: AbortController; progress: Map<string, CheckProgress> };

export class Checks implements CheckSide {
  readonly #deps: ChecksDeps & {
    results: CheckResults;
    runs: CheckRuns;
    doubts: Doubts;
    sharing: DoubtSharing;
    accepted: AcceptedBlocks;
    copiesOf(domain: string): Promise<StoredCopy[]>;
  };
  readonly #answers: Answers;
  readonly #calls = new Map<string, Call>();
  readonly #stopping = new AbortController();
  readonly #takeovers: TakeoverChecks;
  #scheduling: Promise<void> | undefined;

  constructor(deps: ChecksDeps) {
    const results = new CheckResults(deps);
    const runs = new CheckRuns({ ...deps, results, reach: (domain, signal) => this.#reach(domain, signal) });
    const doubts = new Doubts(deps);
    deps.domains.vbds.onRename = (domain, names) => doubts.rename(domain, names);
    const links = (): CheckLinks =>
      new CheckLinks(deps, this.#answers, this.#stopping.signal, DOUBTS_PROTOCOL);
    const sharing = new DoubtSharing({ ...deps, doubts, links }, this.#stopping.signal);
    const { signal: stopping } = this.#stopping;
    const accepted = new AcceptedBlocks(
      { ...deps, reach: (domain) => this.#reach(domain, stopping) },
      stopping,
    );
    this.#deps = {
      ...deps,
      results,
      runs,
      doubts,
      sharing,
      accepted,
      copiesOf: (domain) => this.#copiesOf(domain),
    };
    this.#answers = checkAnswers(this.#deps);
    const reach = (domain: string, signal: AbortSignal): Reach =>
      this.#reach(domain, signal, { asksOwner: false });
    this.#takeovers = new TakeoverChecks({ ...deps, reach }, this.#stopping.signal);
  }

  /** Starts answering other hosts' check requests. Call this before the network starts. */
  serve(network: Pick<Network, "handle">): Promise<void> {
    return answerChecks(network, this.#answers);
  }

  /** Starts the check schedule. From now on, a read that hits damage also triggers a check. */
  start(): void {
    const { domains, results } = this.#deps;
    domains.vbds.sums.onDamage = (domain) => void this.#checkSoon(domain, () => this.#copiesOf(domain));
    for (const { domain, arrival } of results.all())
      if (arrival) void this.#checkSoon(domain, async () => [await liveDisksOf(this.#deps, domain)]);
    this.#deps.sharing.start();
    this.#scheduling = checkOnSchedule(this.#deps, this.#stopping.signal);
  }

  async stop(): Promise<void> {
    this.#stopping.abort(new Error("the daemon was stopped"));
    await Promise.all([this.#deps.runs.stop(), this.#takeovers.idle(), this.#scheduling]);
    await Promise.all([this.#deps.sharing.idle(), this.#deps.accepted.idle()]);
  }

  /** Call this when a VM's record has changed. Forgets the results of copies that are gone. Never rejects. */
  async changed(domain: string): Promise<void> {
    // A new owner or a new replica has to hear of the VM's doubts.
    void this.#deps.sharing.share(domain);
    // Ignore the error: the next check or round of the schedule does the same.
    if (this.#deps.results.all().some((each) => each.domain === domain))
      await this.#copiesOf(domain).catch(() => undefined);
  }

  list(domain?: string): Promise<CopyCheck[]> {
    return domain === undefined ? allRows(this.#deps) : rowsOf(this.#deps, domain);
  }

  async doubted(domain: string): Promise<DoubtedBlocks | undefined> {
    const open = await openDoubts(this.#deps, domain);
    const record = open.length === 0 ? undefined : await this.#deps.metadata.domains.get(domain);
    if (record === undefined) return undefined;
    const damaged = open.filter(({ kind, hasLiveSide }) => kind === "live-damaged" && hasLiveSide);
    return {
      note: doubtNote(record.name, findingsOfDoubts(open)),
      damagedBytes: findingsOfDoubts(damaged).reduce((sum, { bytes }) => sum + bytes, 0),
      blocks: open.map(({ disk, block, liveSum, otherSum }) => ({
        disk,
        offset: block * BLOCK_SIZE_BYTES,
        liveSum,
        otherSum,
      })),
    };
  }

  replicaFindings(domain: string): readonly Finding[] {
    return this.#deps.results.of({ domain, kind: "replica" })?.last?.findings ?? [];
  }

  async everywhere(
    id: string,
    { id: domain, name }: { id: string; name: string },
    only?: string,
  ): Promise<CopyCheck[]> {
    const { self, hostName, nameOf } = this.#deps;
    const call: Call = { left: new AbortController(), progress: new Map() };
    this.#calls.set(id, call);
    const { links, holders } = this.#reach(domain, call.left.signal);
    const rowsOn = async (host: string): Promise<readonly CopyCheck[]> => {
      const { run } = await links.ask(host, "begin", { domain });
      while (run !== undefined) {
        const { copies, ...progress } = await links.ask(host, "follow", { domain, run });
        call.progress.set(host, progress);
        if (copies !== undefined) return copies;
      }
      return [];
    };
    const checkOn = async (host: string, isScheduled: boolean): Promise<CopyCheck[]> => {
      const about = { domain, name, hostName: host === self ? hostName : await nameOf(host) };
      try {
        const rows = (await rowsOn(host)).map((copy) => ({ ...copy, ...about }));
        return isScheduled ? withMissingReplica(rows, about) : rows;
      } catch (error) {
        const kind = host === (await holders()).owner ? "live" : "replica";
        return [{ ...about, kind, verdict: "not-checked", findings: [], problem: messageOf(error) }];
      }
    };
    try {
      const { owner, hosts } = await holders();
      // The owner knows of a new replica before the other hosts do. If it does not answer, `checkOn` reports that.
      const told =
        owner === undefined
          ? undefined
          : await links.ask(owner, "holders", { domain }).catch(() => undefined);
      // A migration to `only` needs no replica there.
      const scheduled = only === undefined ? (told?.scheduled ?? []) : [];
      const asked = only === undefined ? [self, ...hosts, ...(told?.hosts ?? [])] : [owner ?? self, only];
      const copies = await Promise.all(
        [...new Set(asked)].map((host) => checkOn(host, scheduled.includes(host))),
      );
      return withoutRepeatedDoubts(copies.flat()).sort((a, b) => a.hostName.localeCompare(b.hostName));
    } finally {
      this.#calls.delete(id);
      await links.close();
    }
  }

  async progress(id: string): Promise<CheckProgress | undefined> {
    const all = [...(this.#calls.get(id)?.progress.values() ?? [])];
    const sum = (key: "doneBytes" | "totalBytes"): number =>
      all.reduce((bytes, each) => bytes + each[key], 0);
    if (all.length === 0) return undefined;
    const waitsForPoint = all.some((each) => each.waitsForPoint);
    return {
      doneBytes: sum("doneBytes"),
      totalBytes: sum("totalBytes"),
      ...(waitsForPoint && { waitsForPoint }),
    };
  }

  async leave(id: string): Promise<void> {
    this.#calls.get(id)?.left.abort(new Error("the command that asked for the check has exited"));
  }

  async resolve(domain: string, how: Resolution): Promise<ResolvedConflicts> {
    const record = await this.#deps.domains.mine(domain);
    const { links, holders } = this.#reach(domain, this.#stopping.signal);
    const { hosts } = await holders();
    const accepted = how === "accept" ? await acceptDamaged(this.#deps, record) : [];
    const resolved = await resolveConflicts(this.#deps, record, { how, hosts, links, accepted }).finally(() =>
      links.close(),
    );
    const open = await openDoubts(this.#deps, domain);
    await this.#deps.sharing.share(domain);
    const isReported = resolved.unheard.length > 0 || resolved.unverifiedBytes > 0;
    if (how === "accept" || open.length === 0 || isReported) return resolved;
    const { name } = record;
    const places = findingsOfDoubts(open).map(placeOf).join(" and");
    throw new NodeError("CONFLICT_STAYS", {
      domain: name,
      host: this.#deps.hostName,
      reason: `${formatSize(resolved.resolvedBytes)} was put back, but no host has kept a copy of some blocks${places}`,
      remedy: `${toType`sojourn check ${name}`} keeps them aside if a host has them and has free space; then type this command again. Otherwise restore a backup, or accept the disks with ${toType`sojourn check ${name} --accept`}`,
    });
  }

  /** Starts checking a VM that has arrived here: its layers, and its disks unless the move has read them. Never rejects. */
  arrived(domain: string, { areDisksSound = false } = {}): Promise<void> {
    const { domains, results, runs } = this.#deps;
    return this.#checkSoon(domain, async () => {
      const record = await domains.mine(domain);
      const live = areDisksSound ? undefined : await liveDisksOf(this.#deps, domain);
      const layers = layersOf(record).length > 0 ? layersCopy(this.#deps, record) : undefined;
      if (live || layers) await runs.end(domain, "the VM has moved to this host");
      if (live !== undefined)
        await results.update(live, {
          last: undefined,
          failure: undefined,
          position: undefined,
          exposed: exposureOf(results.of(live)),
          arrival: { generation: record.generation, hasRun: !isOffState(record.state) },
        });
      // A stored position keeps the check due across a restart.
      if (layers !== undefined)
        await results.update(layers, {
          failure: undefined,
          position: { disk: "", block: 0, tally: emptyTally() },
        });
      return [live, layers];
    });
  }

  /** See `TakeoverChecks.begin`. */
  beforeTakeover(domain: string): Promise<void> {
    return this.#takeovers.begin(domain);
  }

  filterComparison(comparison: Comparison): DamageFilter {
    return new SoundBlocksFilter(
      this.#deps,
      comparison,
      this.#reach(comparison.domain.id, this.#stopping.signal),
    );
  }

  checkReads(reading: LiveReading): ReadChecker {
    return new CheckedReads(this.#deps, reading, this.#reach(reading.domain.id, this.#stopping.signal));
  }

  /** See `ReadCheckerDeps`. */
  async writesAtRest(record: DomainRecord): Promise<LiveReading["written"]> {
    const sets: (BlockBitmap | undefined)[] = [];
    for (const [vbd, { blocks, unknownBlocks }] of (
      await this.#deps.domains.vbds.sums.summary(record.id)
    ).entries()) {
      const writes = new LiveWrites(this.#deps, record, vbd);
      const written = unknownBlocks < blocks ? await writes.ofGeneration({ isLocked: true }) : undefined;
      sets.push(typeof written === "string" ? undefined : written);
    }
    return (vbd) => sets[vbd];
  }

  markKnownDamage(copy: SummedDisk): Promise<void> {
    return markKnownDamage(this.#deps, copy);
  }

  /** See `DoubtSharing.introduce`. */
  tellDoubts(domain: string, host: string): Promise<void> {
    return this.#deps.sharing.introduce(domain, host);
  }

  /** Begins a check of these copies, unless one of the VM is running. Never rejects. */
  async #checkSoon(domain: string, find: () => Promise<(StoredCopy | undefined)[]>): Promise<void> {
    const { runs, log } = this.#deps;
    try {
      const copies = (await find()).filter((copy) => copy !== undefined);
      if (copies.length > 0 && runs.of(domain)?.isOver !== false) runs.begin(domain, copies);
    } catch (error) {
      log.warn("a check could not begin", { domain, error });
    }
  }

  /** Lists this host's copies of the VM, and deletes the results of copies that no longer exist. */
  async #copiesOf(domain: string): Promise<StoredCopy[]> {
    const { results, metadata } = this.#deps;
    const hanging = await hangingDiskOf(this.#deps, domain);
    if (hanging !== undefined) throw hanging;
    const copies = await copiesOnHost(this.#deps, domain);
    const live = await liveDisksOf(this.#deps, domain);
    const record = await metadata.domains.get(domain);
    const arrival = live && results.of(live)?.arrival;
    if (live && record && arrival?.hasRun === false && !isOffState(record.state))
      await results.update(live, { arrival: { ...arrival, hasRun: true } });
    await results.drop((result) => {
      if (result.domain !== domain) return false;
      if (result.kind !== "live") return !copies.some((copy) => isSameCopy(copy, result));
      // Damage of the live disks moves with the VM.
      return record === undefined || (live === undefined && exposureOf(result).length === 0);
    });
    return live === undefined ? copies : [live, ...copies];
  }

  #reach(domain: string, signal: AbortSignal, { asksOwner = true } = {}): Reach {
    const { control, metadata, self } = this.#deps;
    const links = new CheckLinks(this.#deps, this.#answers, AbortSignal.any([signal, this.#stopping.signal]));
    const holders = (): Promise<Holders> => control.holdersOf(domain);
    const fetch: Reach["fetch"] = async (blocks) => {
      const [{ owner, hosts: all }, record] = await Promise.all([holders(), metadata.domains.get(domain)]);
      const hosts = [...new Set([self, ...all])].filter((host) => asksOwner || host !== owner);
      const generation = record?.owner === self ? record.generation : undefined;
      const found = await fetchMatching(links, { domain, hosts, generation }, blocks);
      signal.throwIfAborted();
      return found;
    };
    // Ignore the abort: the doubts are shared all the same.
    const raise: Reach["raise"] = (doubts) =>
      untilAborted(this.#deps.sharing.raise(domain, doubts), signal).catch(() => undefined);
    return { links, holders, fetch, raise };
  }
}
