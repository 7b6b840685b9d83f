/**
 * The data process's part of `recover`: reports what this host knows, and carries out this host's part of what
 * `protocol/recovery.ts` decides. Each step first reads the journal again, with the VM locked and its migrations
 * stopped, because both hosts' earlier reports may be outdated.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { nameOfPoint } from "../../../protocol/points/messages.ts";
import { adoptionOf, type Decision, decide, isAbout, type Testimony } from "../../../protocol/recovery.ts";
import { unpacked } from "../../../protocol/travelling-state.ts";
import { unsavedWarning } from "../../../protocol/unsaved-disks.ts";
import { postCopyOf } from "../../../storage/metadata/journal-queries.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord, HistoryRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { AdoptionWord, Deed, Heard } from "../../ipc/data-side.ts";
import { formatSize } from "../../system/sizes.ts";
import type { HostSigner } from "../../transport/host-signer.ts";
import type { Checks } from "../check/checks.ts";
import type { DataDeps } from "../deps.ts";
import { describedFields } from "../domains/copies/copies.ts";
import { awaitDisks } from "../domains/disks/answering-disks.ts";
import { isReplacedByHand, yieldsToTwin } from "../domains/guests/twins.ts";
import type { Migrations } from "../migration/migrations.ts";
import { exactPoint, timeOfPoint, type WholeState } from "../replicas/copy-state.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import type { Fallback } from "../replicas/postcopy-undo.ts";
import { termsOfAdoption } from "../replicas/terms.ts";
import type { Replication } from "../replication/replication.ts";
import { setAside } from "./aside.ts";
import { type FallbackDeps, fallBack, usableFallback } from "./fallback.ts";
import { own } from "./ownership.ts";
import { testimonyOf } from "./testimony.ts";

export type DomainRecoveryDeps = FallbackDeps &
  DataDeps<"hostName" | "clock" | "log" | "changed"> & {
    migrations: Migrations;
    points: Pick<IncomingPoints, "adoptionObstacle" | "beforeAdoption" | "fromWhole" | "goBackTo">;
    replication: Pick<Replication, "ownEnd" | "migrationFailed">;
    sign: HostSigner;
    checks?: Pick<Checks, "arrived" | "beforeTakeover" | "doubted">;
  };

type Part<Kind extends Decision["do"]> = Extract<Decision, { do: Kind }>;

const STALE: Deed = { isStale: true };

export class DomainRecovery {
  readonly #deps: DomainRecoveryDeps;

  constructor(deps: DomainRecoveryDeps) {
    this.#deps = deps;
  }

  /** Finds a VM by id or name, also one that a migration brought here but that never ran here. */
  async find(
    query: string,
  ): Promise<{ id: string; name: string; description: DomainDescription } | undefined> {
    const { metadata, domains } = this.#deps;
    const record = await metadata.domains.find(query);
    if (record !== undefined)
      return { id: record.id, name: record.name, description: domains.describe(record) };
    for (const { role, record: entry } of await metadata.journal.list()) {
      if (role !== "destination" || !("domain" in entry)) continue;
      const { id, name } = entry.domain;
      if (id === query || name === query) return { id, name, description: unpacked(entry.domain).domain };
    }
    return undefined;
  }

  async checkReplica(id: string): Promise<void> {
    await awaitDisks(this.#deps, id);
    await this.#deps.checks?.beforeTakeover(id);
  }

  pointsObstacle(id: string): Promise<string | undefined> {
    return this.#deps.points.adoptionObstacle(id);
  }

  setPointsAside(id: string): Promise<void> {
    const { domains, points } = this.#deps;
    return domains.jobs.run({ id }, "recovery", async () => {
      const [found, { incoming, outgoing }] = [await this.find(id), await this.testify(id)];
      // The adoption decides what becomes of a migration, and sets the points aside itself then.
      if (found === undefined || incoming !== undefined || outgoing !== undefined) return;
      await points.fromWhole(id, () => points.beforeAdoption(found, { point: undefined, isFailover: true }));
    });
  }

  testify(id: string): Promise<Testimony> {
    return testimonyOf(this.#deps, id);
  }

  /**
   * Decides again what to do, from this host's present state and the other host's report. Carries the decision out if
   * this host has to act. Otherwise, or if the report is outdated, returns a stale result.
   */
  async carryOut(id: string, { asked, theirs, description }: Heard): Promise<Deed> {
    const { self } = this.#deps;
    return this.#deps.domains.jobs.run({ id }, "recovery", async () => {
      const mine = await this.testify(id);
      if (!isAbout(asked, mine)) return STALE;
      const decision = decide({ mine, theirs });
      if (!("at" in decision) || decision.at !== self) return STALE;
      const deed = await this.#do(id, decision, { mine, theirs, description });
      this.#deps.changed(id);
      if ("did" in deed)
        this.#deps.log.warn("recovered", { domain: id, decision: decision.do, did: deed.did });
      return deed;
    });
  }

  /** Like `carryOut`, without a report from the other host: does only what this host's journal alone allows. */
  async carryOutAlone(id: string): Promise<Deed> {
    const { self } = this.#deps;
    return this.#deps.domains.jobs.run({ id }, "recovery", async () => {
      const mine = await this.testify(id);
      const theirs = "unreachable";
      const decision = decide({ mine, theirs });
      if (!("at" in decision) || decision.at !== self) return STALE;
      if (decision.do === "fence")
        return this.#moved(id, decision, { theirs, description: undefined }).finally(() =>
          this.#deps.changed(id),
        );
      return decision.do === "resume" || decision.do === "boot" ? this.#run(id, decision) : STALE;
    });
  }

  /**
   * Makes this host the VM's owner, because the operator says so (`--adopt`). The operator confirms that the other host
   * cannot run the VM any more, or, if `rival` claims the same generation, that this host's copy is the right one.
   * Throws OWNERSHIP_UNCERTAIN if nothing here can run.
   */
  async adopt(id: string, { isSourceLost, ...word }: AdoptionWord): Promise<{ did: string }> {
    return this.#deps.domains.jobs.run({ id }, "recovery", async () => {
      const notes = isSourceLost ? [await this.#backToReplica(id)] : [];
      const heard = await this.#endArrival(id, word);
      const { did } = await this.#deps.points.fromWhole(id, (whole) =>
        this.#adopt(id, { ...word, heard }, whole),
      );
      return { did: [did, ...notes].join("; ") };
    });
  }

  /**
   * Ends a VM in post-copy, and makes its disks the source's replica again. After a crash, that replica can be adopted like
   * any other. Returns a note for the operator.
   */
  async #backToReplica(id: string): Promise<string> {
    const { metadata, domains } = this.#deps;
    const present = await domains.mine(id);
    const source = (await postCopyOf(metadata, present))?.source;
    const usable = async (): Promise<Fallback> => {
      const fallback = await usableFallback(this.#deps, id);
      if (fallback !== undefined) return fallback;
      const purge = toType`sojourn destroy ${present.name} --purge --only-copy`;
      const reason = `it lacks no block any more, or its recovery point here is damaged; in that case, ${purge} gives it up`;
      throw new NodeError("OWNERSHIP_UNCERTAIN", { domain: present.name, reason });
    };
    await usable();
    return this.#endingPostCopy(present, async () =>
      // Ask again: the guest may have overwritten the last missing blocks.
      fallBack(this.#deps, await usable(), {
        present,
        claim: { owner: source!, generation: present.generation + 1 },
        history: (files) =>
          this.#history(present, { from: present.owner, outcome: "abandoned", figures: { files } }),
      }),
    );
  }

  /** Ends the guest and the migration of a VM in post-copy, closes its disks, and runs `work`. */
  async #endingPostCopy<T>(known: DomainRecord, work: () => Promise<T>): Promise<T> {
    const { domains, migrations } = this.#deps;
    const { id } = known;
    const hypervisor = domains.hypervisor(known.hypervisor);
    try {
      await hypervisor.manager?.resting.leaves(domains.vbds.spec(known, await domains.vbds.vbdsOf(known)));
      // This fails the reads that wait for missing blocks. A hypervisor may not end its guest before that.
      await migrations.forsake(id);
      await hypervisor.destroy(id);
      await domains.vbds.close(id);
      return await work();
    } finally {
      // After a failure, the journal still has the migration.
      await migrations.takeUp(id);
      this.#deps.changed(id);
    }
  }

  /**
   * Aborts an incoming migration if the VM is adopted from the replica that the migration writes to. Returns the
   * generation that the adoption has to outrank: the migration's source may have handed the VM over.
   */
  async #endArrival(id: string, { heard, rival }: AdoptionWord): Promise<number> {
    const { migrations, metadata } = this.#deps;
    const mine = await this.testify(id);
    const adoption = adoptionOf({ mine, theirs: rival ?? "unreachable", heard })?.adoption;
    if (adoption === undefined || "refused" in adoption || adoption.from !== "replica") return heard;
    if (mine.incoming !== undefined) {
      await migrations.takeUp(id);
      await migrations.rollBack(mine.incoming.migration, "the VM was adopted at the destination");
    }
    await migrations.forsake(id);
    if ((await this.testify(id)).incoming === undefined) return Math.max(heard, adoption.generation - 1);
    throw new NodeError("OWNERSHIP_UNCERTAIN", {
      domain: (await metadata.domains.get(id))?.name ?? id,
      reason: "its migration to this host could not be aborted, as the daemon's log explains; try again",
    });
  }

  retire(id: string): Promise<void> {
    const { metadata, domains, migrations, self, log } = this.#deps;
    return this.#deps.domains.jobs.run({ id }, "recovery", async () => {
      const known = await metadata.domains.get(id);
      if (known === undefined) return this.#endFirstVisit(id);
      if (known.owner === self || known.state === "gone") return;
      const record: DomainRecord = { ...known, state: "gone" };
      const hypervisor = domains.hypervisor(known.hypervisor);
      await migrations.forsake(id);
      const isTwins = await yieldsToTwin(metadata, hypervisor, record);
      if (!isTwins && !(await isReplacedByHand(metadata, hypervisor, record))) {
        await hypervisor.manager?.resting.leaves(domains.vbds.spec(known, await metadata.vbds.list(id)));
        await hypervisor.destroy(id);
      }
      await domains.vbds.close(id);
      const entries = (await metadata.journal.list()).filter(({ domain }) => domain === id);
      await metadata.journal.commit({
        domain: record,
        journalRemoved: entries.map((entry) => entry.record.migration),
      });
      this.#deps.changed(id);
      log.warn("a backup was restored in place of a lost VM; its replica here stays as it is", {
        domain: id,
      });
    });
  }

  endReception(
    id: string,
    { migration, isSourceRevoked }: { migration: string; isSourceRevoked: boolean },
  ): Promise<void> {
    const { domains, migrations } = this.#deps;
    return domains.jobs.run({ id }, "recovery", async () => {
      const { incoming } = await this.testify(id);
      if (incoming?.migration !== migration) return;
      const isUseless = incoming.phase === "prepared" && isSourceRevoked && (incoming.missingBlocks ?? 0) > 0;
      if (incoming.phase !== "receiving" && !isUseless) return;
      await migrations.takeUp(id);
      await migrations.rollBack(migration, "its source is lost, and the VM has gone on elsewhere");
    });
  }

  /** Ends the paused guest of a migration that has brought no handover. The data stays, as after any failed one. */
  async #endFirstVisit(id: string): Promise<void> {
    const { migrations } = this.#deps;
    const { incoming } = await this.testify(id);
    if (incoming === undefined) return;
    await migrations.takeUp(id);
    await migrations.rollBack(incoming.migration, "a backup was restored in place of the VM");
  }

  async fallback(id: string): Promise<string | undefined> {
    const fallback = await usableFallback(this.#deps, id);
    return fallback && nameOfState(fallback.point.whole);
  }

  abandonPostCopy(id: string): Promise<readonly string[]> {
    const { metadata, domains, log } = this.#deps;
    return domains.jobs.run({ id }, "recovery", async () => {
      const known = await domains.mine(id);
      if ((await postCopyOf(metadata, known)) === undefined) return [];
      return this.#endingPostCopy(known, async () => {
        const { guestGeneration: _guestGeneration, ...rest } = known;
        const record: DomainRecord = { ...rest, state: "stopped" };
        // The VM's disks get new paths without files, so nothing boots from the incomplete ones or replicates them.
        const files = await setAside(this.#deps, known, {
          domain: record,
          history: (files) =>
            this.#history(record, { from: known.owner, outcome: "abandoned", figures: { files } }),
        });
        log.error("a VM was given up in post-copy, and its incomplete disks are kept aside", {
          domain: id,
          files,
        });
        return files;
      });
    });
  }

  /** Takes the copy back to the point that the operator has named, if any. Returns the copy's state. */
  async #chosen(
    id: string,
    from: string,
    point: string | undefined,
    whole: WholeState | undefined,
  ): Promise<WholeState | undefined> {
    if (point === undefined) return from === "replica" ? whole : undefined;
    if (from === "replica") return this.#deps.points.goBackTo(id, point);
    throw new NodeError("USAGE", {
      reason: `this host would run the VM from its ${from}, not from a recovery point; leave --point out`,
    });
  }

  /**
   * Returns the settings that have arrived with a migration that waits here for its handover. Until then only the
   * journal has them: the VM's record is from an earlier stay or from a recovery point.
   */
  async #arrivedSettings({ host, claim, incoming }: Testimony): Promise<DomainDescription | undefined> {
    if (incoming === undefined || claim?.owner === host) return undefined;
    for (const { role, record: entry } of await this.#deps.metadata.journal.list()) {
      if (role === "destination" && entry.migration === incoming.migration && entry.phase === "prepared")
        return describedFields(unpacked(entry.domain).domain);
    }
    return undefined;
  }

  /** `whole`: the state of this host's copy, if it receives recovery points. Nothing writes to the copy now. */
  async #adopt(
    id: string,
    { reason, user, heard, rival, point: named, dropPoints, ...votes }: AdoptionWord,
    whole: WholeState | undefined,
  ): Promise<{ did: string }> {
    const { domains, metadata, migrations, self, clock, log } = this.#deps;
    let mine = await this.testify(id);
    const wanted = adoptionOf({ mine, theirs: rival ?? "unreachable", heard });
    const found = await this.find(id);
    if (wanted === undefined || found === undefined) {
      throw new NodeError("USAGE", { reason: "there is nothing to adopt: no other host claims the VM" });
    }
    const { adoption, because } = wanted;
    if ("refused" in adoption) {
      throw new NodeError("OWNERSHIP_UNCERTAIN", {
        domain: found.name,
        reason: `${because}; it cannot be adopted: ${adoption.refused}`,
      });
    }
    // A migration may have changed its phase since `#endArrival`, so that the replica was not rolled back.
    if (adoption.from === "replica" && (await presentPoint(metadata, { domain: id, self }))?.arriving)
      throw new NodeError("OWNERSHIP_UNCERTAIN", {
        domain: found.name,
        reason: "a migration has written to its replica meanwhile; try again",
      });
    const choice = { point: named, isFailover: votes.election !== undefined, mayDropPoints: dropPoints };
    const notes = adoption.from === "replica" ? await this.#deps.points.beforeAdoption(found, choice) : [];
    const chosen = await this.#chosen(id, adoption.from, named, whole);
    const point = chosen?.point;
    const arrived = adoption.from === "replica" ? undefined : await this.#arrivedSettings(mine);
    const description = arrived ?? found.description;
    await migrations.forsake(id);
    const { generation } = adoption;
    const hypervisor = domains.hypervisor(description.hypervisor);
    let isPaused = false;
    if (adoption.from === "running guest") {
      // A guest that its operator has paused counts as running, and stays paused.
      isPaused = (await hypervisor.status(id)).state === "suspended";
      // Suspend the guest. It goes on from its present state later, when this host owns the VM under the number of a
      // new generation.
      if (!isPaused) await hypervisor.suspend(id);
      mine = await this.testify(id);
      // If the record says "suspended", the report still calls this guest running, and `own` would boot a new one.
      if (mine.guest === "running") mine = { ...mine, guest: "suspended" };
    } else if (adoption.from === "replica" && mine.guest !== "none") {
      // An interrupted fence has left this guest. Its memory does not fit the replica's disks, so it must never resume.
      await hypervisor.destroy(id);
      mine = { ...mine, guest: "none" };
    }
    const known = await metadata.domains.get(id);
    const entry = mine.outgoing ?? mine.incoming;
    const createdAt = known?.createdAt ?? clock.wallMs();
    // If this host owned the VM, it stays the previous owner, unless a rival claims the same generation.
    const isBoth = rival?.claim?.generation === mine.claim?.generation;
    const isClaimed = mine.claim?.owner === self && !isBoth;
    const previous = isClaimed ? self : (rival?.host ?? mine.claim?.owner ?? entry?.peer ?? self);
    const record: DomainRecord = {
      ...description,
      vbds: description.vbds,
      createdAt,
      generation,
      owner: self,
      state: isPaused ? "suspended" : "running",
      // A running guest looks for its disks under the export names with which it was started.
      ...(known?.guestGeneration === undefined ? {} : { guestGeneration: known.guestGeneration }),
    };
    const dated = {
      ...(adoption.from === "replica" && { replica: chosen?.generation ?? adoption.replica }),
      ...(point && { pointAtMs: point.atMs }),
    };
    const facts = { from: adoption.from, reason, user, previousOwner: previous, because, ...dated, ...votes };
    const damagedBytes = await domains.vbds.sums.damagedBytes(id);
    if (damagedBytes > 0) notes.push(damageNote(description.name, damagedBytes));
    const doubted = await this.#deps.checks?.doubted(id);
    if (doubted !== undefined) notes.push(doubted.note);
    // After a repair or a new key, libvirt still has the definition and the saved memory of this host's former disks.
    if (point !== undefined && (await presentPoint(metadata, { domain: id, self }))?.source !== self) {
      const spec = domains.vbds.spec(record, await metadata.vbds.list(id));
      await domains.hypervisor(record.hypervisor).manager?.resting.forgetStay(spec);
    }
    await own(this.#deps, record, {
      mine,
      // Drop the log of the blocks that earlier generations wrote. Another host may have run the VM under the same
      // generation numbers, so the log no longer shows what other hosts' copies lack.
      log: "unknown",
      terms: await termsOfAdoption(this.#deps, record, point && (await exactPoint(this.#deps, id))),
      journalRemoved: entry?.migration,
      history: this.#history(record, {
        from: previous,
        outcome: "adopted",
        figures: facts,
        migration: entry?.migration,
      }),
    }).finally(() => {
      // Check the disks even after a failed boot, which damage may have caused. Skip a VM that was already here.
      if (!isClaimed) void this.#deps.checks?.arrived(id);
    });
    this.#deps.changed(id);
    log.warn("a VM was adopted", { domain: id, generation, ...facts });
    const asOf = point === undefined ? "" : `, as of ${timeOfPoint(point)},`;
    return {
      did: [
        `adopted from its ${adoption.from}${asOf} as generation ${generation}`,
        notes,
        isPaused ? "it stays paused" : [],
        unsavedWarning("it", description) ?? [],
      ]
        .flat()
        .join("; "),
    };
  }

  async #do(
    id: string,
    decision: Extract<Decision, { at: string }>,
    heard: { mine: Testimony; theirs: Testimony; description: DomainDescription | undefined },
  ): Promise<Deed> {
    const { migrations } = this.#deps;
    switch (decision.do) {
      case "finish-handover":
        await migrations.takeUp(id);
        return { did: "repeats the handover until the other host has confirmed it" };
      case "roll-back":
        await migrations.takeUp(id);
        await migrations.rollBack(decision.migration, "its source has aborted the migration");
        return { did: "closed the aborted migration; the received data stays as a replica" };
      case "resume":
      case "boot":
        return this.#run(id, decision);
      case "renounce":
      case "take-back":
      case "let-go":
      case "fence":
        return this.#moved(id, decision, heard);
    }
  }

  /**
   * Carries out a decision that changes the VM's owner. First stops the VM's migrations, and then checks that the
   * decision still holds.
   */
  async #moved(
    id: string,
    decision: Part<"renounce" | "take-back" | "let-go" | "fence">,
    {
      theirs,
      description,
    }: { theirs: Testimony | "unreachable"; description: DomainDescription | undefined },
  ): Promise<Deed> {
    const { migrations } = this.#deps;
    await migrations.forsake(id);
    const mine = await this.testify(id);
    const again = decide({ mine, theirs });
    if (again.do !== decision.do) {
      await migrations.takeUp(id);
      return STALE;
    }
    switch (decision.do) {
      case "renounce":
        return this.#renounce(id, decision, description);
      case "take-back":
        return this.#takeBack(id, decision, mine);
      case "let-go":
        return this.#letGo(id, decision);
      case "fence":
        return this.#fence(id, decision);
    }
  }

  async #renounce(
    id: string,
    { owner, generation, migration }: Part<"renounce">,
    description: DomainDescription | undefined,
  ): Promise<Deed> {
    const { metadata, domains, clock, self } = this.#deps;
    const known = await metadata.domains.get(id);
    const found = (await this.find(id))?.description ?? description;
    if (found === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    await this.#endGuest(id, found.hypervisor);
    await domains.vbds.close(id);
    const createdAt = known?.createdAt ?? clock.wallMs();
    // A replica with undo logs keeps its label, because it can still go back to its recovery point.
    const hasUndoLogs = (await presentPoint(metadata, { domain: id, self }))?.arriving !== undefined;
    const replica = hasUndoLogs ? undefined : await metadata.replicas.get(id, self);
    await metadata.journal.commit({
      journalRemoved: migration,
      domain: { ...found, vbds: found.vbds, createdAt, generation, owner, state: "away" },
      ...(replica === undefined
        ? {}
        : {
            replicas: [
              {
                ...replica,
                updatedAt: clock.wallMs(),
                state: "unknown",
                reason: "a handover to this host was taken back",
              },
            ],
          }),
    });
    return { did: `renounced generation ${generation - 1}` };
  }

  async #takeBack(id: string, { generation, migration }: Part<"take-back">, mine: Testimony): Promise<Deed> {
    const { metadata, self } = this.#deps;
    const known = await metadata.domains.get(id);
    if (known === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    const { leftAs, ...rest } = known;
    const record: DomainRecord = { ...rest, generation, owner: self, state: leftAs ?? "running" };
    const wasRunning =
      mine.guest === "suspended" ? "it runs on where it was frozen" : "it was booted from its disks";
    const how = leftAs === undefined ? wasRunning : "it is off, as before";
    await own(this.#deps, record, {
      mine,
      log: "unwritten",
      journalRemoved: migration,
      history: this.#history(record, {
        from: known.owner,
        outcome: "taken back",
        figures: { how },
        migration,
      }),
    });
    void this.#deps.replication.migrationFailed(id, known.owner);
    return { did: `took the VM back under generation ${generation}; ${how}` };
  }

  async #letGo(id: string, { migration, because }: Part<"let-go">): Promise<Deed> {
    const { metadata, domains } = this.#deps;
    const known = await metadata.domains.get(id);
    if (known === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    await this.#endGuest(id, known.hypervisor);
    await metadata.journal.commit({ journalRemoved: migration, vbds: await domains.vbds.identify(known) });
    return { did: `removed the paused guest that was left here: ${because}` };
  }

  async #fence(id: string, { owner, generation }: Part<"fence">): Promise<Deed> {
    const { metadata, domains, log } = this.#deps;
    const known = await metadata.domains.get(id);
    if (known === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    const hypervisor = domains.hypervisor(known.hypervisor);
    try {
      await hypervisor.manager?.resting.leaves(domains.vbds.spec(known, await domains.vbds.vbdsOf(known)));
    } finally {
      // Suspend the guest even if the data folder is full or read-only, or the VM would run on two hosts. Do that before
      // its disks are closed: afterwards it could not finish its requests.
      if ((await hypervisor.status(id)).state === "running") {
        await hypervisor
          .suspend(id)
          .catch((error: unknown) =>
            log.warn("a fenced guest could not be suspended", { domain: id, error }),
          );
      }
    }
    const { guestGeneration: _guestGeneration, ...rest } = known;
    const record: DomainRecord = { ...rest, owner, generation, state: "away" };
    const history = (figures: object): HistoryRecord =>
      this.#history(record, { from: this.#deps.self, to: owner, outcome: "fenced", figures });
    const ownEnd = await this.#becomeCopy(known, record, history);
    if (ownEnd !== undefined) {
      await this.#endGuest(id, known.hypervisor, { evenRunning: true });
      log.error(
        "this host was fenced: another host has taken the VM over, and its disks here are kept as a recovery point",
        {
          domain: id,
          generation: known.generation,
          owner,
          ownerGeneration: generation,
          point: ownEnd,
        },
      );
      return {
        did: `stopped generation ${known.generation}, and keeps its disks as point ${ownEnd} for a week`,
      };
    }
    await domains.vbds.close(id);
    const fallback = await usableFallback(this.#deps, id);
    if (fallback !== undefined) {
      const claim = { owner, generation };
      const note = await fallBack(this.#deps, fallback, {
        present: known,
        claim,
        history: (files) => history({ files }),
      });
      await this.#endGuest(id, known.hypervisor, { evenRunning: true });
      log.error("this host was fenced in post-copy, and keeps its recovery point", { domain: id, ...claim });
      return { did: `stopped generation ${known.generation}, and keeps its recovery point; ${note}` };
    }
    const aside = await setAside(this.#deps, known, {
      domain: record,
      history: (files) => history({ files }),
    });
    await this.#endGuest(id, known.hypervisor, { evenRunning: true });
    log.error("this host was fenced: another host has taken the VM over, and its disks here are kept aside", {
      domain: id,
      generation: known.generation,
      owner,
      ownerGeneration: generation,
      aside,
    });
    return {
      did: `stopped generation ${known.generation}, and keeps its disks aside as ${aside.join(", ")}`,
    };
  }

  /**
   * Gives up a replicated VM, and keeps its disks as a replica for the new owner's recovery points. Returns the name of
   * the point under which their present state is kept; undefined if they have to be set aside instead.
   */
  async #becomeCopy(
    known: DomainRecord,
    record: DomainRecord,
    history: (figures: object) => HistoryRecord,
  ): Promise<string | undefined> {
    const { metadata, domains, replication, log } = this.#deps;
    const { id } = known;
    const end = await replication.ownEnd(known, record.owner).catch((error: unknown) => {
      log.warn("a fenced VM's disks cannot stay as a replica", { domain: id, error });
    });
    // `ownEnd` may have opened the disks as their owner, which lets libvirt start the VM again.
    const resting = domains.hypervisor(known.hypervisor).manager?.resting;
    await resting?.leaves(domains.vbds.spec(known, await domains.vbds.vbdsOf(known)));
    if (end === undefined) return undefined;
    const point = nameOfPoint(end.point);
    const entries = (await metadata.journal.list()).filter(({ domain }) => domain === id);
    await metadata.journal.commit({
      ...end.changes,
      domain: record,
      log: { domain: id, entries: [] },
      journalRemoved: entries.map((entry) => entry.record.migration),
      history: history({ files: end.changes.vbds?.map(({ path }) => path), point }),
    });
    return point;
  }

  /** Runs a VM that this host owns: resumes a frozen guest, or boots one that is off. */
  async #run(id: string, { do: what }: Part<"resume" | "boot">): Promise<Deed> {
    const { metadata, domains, migrations, self } = this.#deps;
    const record = await metadata.domains.get(id);
    const incoming = migrations.incoming(id)?.phase;
    const isBusy =
      migrations.outgoing(id) !== undefined || (incoming !== undefined && incoming !== "post-copy");
    if (record?.owner !== self || isBusy) return STALE;
    const hypervisor = domains.hypervisor(record.hypervisor);
    if (what === "boot") await domains.boot(record);
    else {
      if (domains.vbds.attachment(id) === undefined) await domains.vbds.open(record);
      await hypervisor.resume(id);
    }
    await metadata.journal.commit({ domain: { ...(await domains.mine(id)), state: "running" } });
    this.#deps.changed(id);
    return { did: what === "resume" ? "let it run again" : "booted it from its disks" };
  }

  async #endGuest(id: string, kind: string, { evenRunning = false } = {}): Promise<void> {
    const hypervisor = this.#deps.domains.hypervisor(kind);
    const { state } = await hypervisor.status(id);
    if (state === "running" && !evenRunning)
      throw new NodeError("DOMAIN_STATE", { domain: id, state, wanted: "suspended" });
    await hypervisor.destroy(id);
  }

  #history(
    { id, generation, owner }: DomainRecord,
    {
      from,
      to = owner,
      outcome,
      figures,
      migration,
    }: { from: string; to?: string; outcome: string; figures: object; migration?: string | undefined },
  ): HistoryRecord {
    const now = this.#deps.clock.wallMs();
    return {
      migration: migration ?? `${outcome}-${generation}`,
      domain: id,
      from,
      to,
      generation: generation - 1,
      startedAt: now,
      endedAt: now,
      outcome,
      figures: JSON.stringify(figures),
    };
  }
}

function damageNote(name: string, bytes: number): string {
  return `${formatSize(bytes)} of its disks is damaged, so the guest may read wrong data: see ${toType`sojourn check ${name}`}`;
}
