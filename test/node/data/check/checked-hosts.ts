/** Three hosts in one process that check their copies. Alpha has the VM; a test writes to its disks in place of a guest. */

import { readdirSync } from "node:fs";
import { join } from "node:path";
import { expect } from "vitest";
import type { CheckSettings } from "../../../../node/config/check-settings.ts";
import type { CopyCheck } from "../../../../node/contract/api.ts";
import { holdersOf } from "../../../../node/control/placement/holders.ts";
import { CheckLinks } from "../../../../node/data/check/check-links.ts";
import { Checks } from "../../../../node/data/check/checks.ts";
import { renewedIdentity } from "../../../../node/data/check/own-writes.ts";
import type { Answers } from "../../../../node/data/check/requests.ts";
import { filesIn, removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { IncomingPoints } from "../../../../node/data/replicas/incoming-points.ts";
import { Replication } from "../../../../node/data/replication/replication.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { flipBit } from "../../../rot.ts";
import { ID, type PointHost, TwoHosts } from "../replication/two-hosts.ts";

const EVERY_MS = 3_600_000;

export class CheckedHosts extends TwoHosts {
  gamma!: PointHost;
  replication!: Replication;
  readonly checks = new Map<PointHost, Checks>();
  readonly #points = new Map<PointHost, IncomingPoints>();
  #aheadMs = 0;

  /** `isOld`: the names of hosts that know nothing of checks. */
  override async start({ sizeBytes = 8 << 20, isOld = [] as string[] } = {}): Promise<void> {
    await super.start({ sizeBytes });
    const { gamma, points } = await this.startGamma();
    this.gamma = gamma;
    this.#points
      .set(this.alpha, new IncomingPoints(this.alpha.parts))
      .set(this.beta, this.points)
      .set(gamma, points);
    this.replication = new Replication({
      ...this.alpha.parts,
      clock: { ...systemClock, nowMs: () => systemClock.nowMs() + this.#aheadMs },
      changed: () => {},
      filterComparison: (comparison) =>
        (this.checks.get(this.alpha) ?? this.newChecks(this.alpha)).filterComparison(comparison),
      tellDoubts: async (domain, host) => this.checks.get(this.alpha)?.tellDoubts(domain, host),
      pointsOf: (host) => (host === "beta" ? this.points : points).held(ID),
    });
    for (const host of this.#points.keys())
      if (!isOld.includes(host.name)) await this.newChecks(host).serve(host.network);
  }

  /** Like a new daemon, it knows only what the former one has stored. */
  newChecks(host: PointHost, settings: CheckSettings = { everyMs: 0, bytesPerSecond: 1 << 30 }): Checks {
    const { parts } = host;
    const owner = {
      ...this.alpha.parts,
      placements: { find: () => undefined },
      membership: { isMember: () => true },
    };
    const control = { ...parts.control, holdersOf: (domain: string) => holdersOf(owner, domain) };
    const checks = new Checks({
      ...parts,
      control,
      settings,
      points: this.#points.get(host)!,
      replication: this.replication,
    });
    this.checks.set(host, checks);
    return checks;
  }

  override async stop(): Promise<void> {
    for (const checks of this.checks.values()) await checks.stop();
    await this.replication.stop();
    await this.#points.get(this.gamma)!.stop();
    await super.stop();
  }

  async protect({ name }: PointHost, keep = 1): Promise<void> {
    await this.replication.protect("web", { host: name, name, everyMs: EVERY_MS, keep });
    await this.replication.catchUp(ID);
    await this.#received();
  }

  /** Sends a point to each replica. */
  async point(): Promise<void> {
    this.#aheadMs += EVERY_MS;
    await this.replication.catchUp(ID);
    await this.#received();
  }

  async #received(): Promise<void> {
    expect(this.replication.look(ID).flatMap(({ problem }) => problem ?? [])).toEqual([]);
    for (const { domains } of this.#points.keys())
      for (const job of domains.jobs.list(["reception"])) await job.finished;
  }

  async turnOff(): Promise<void> {
    const { domains, metadata } = this.alpha;
    const record = (await metadata.domains.get(ID))!;
    await metadata.journal.commit({
      domain: { ...record, state: "stopped" },
      vbds: await domains.vbds.identify(record),
    });
  }

  /** Checks all copies, as typed on `host`. */
  check(host: PointHost = this.alpha): Promise<CopyCheck[]> {
    return this.checks.get(host)!.everywhere(crypto.randomUUID(), { id: ID, name: "web" });
  }

  async checkBeta(): Promise<CopyCheck> {
    return (await this.check()).find(({ hostName }) => hostName === "beta")!;
  }

  /** Purges the VM's left-over points on beta. Returns the reasons that were listed. */
  async purgeBeta(): Promise<string[]> {
    const findingsOf = (domain: string) => this.checks.get(this.beta)!.replicaFindings(domain);
    const points = new IncomingPoints({ ...this.beta.parts, findingsOf });
    const listed = filesIn(await points.leftOver());
    await removeItems(await points.leftOver(), ID);
    return [...new Set(listed.map(({ reason }) => reason))];
  }

  linksOf(host: PointHost): CheckLinks {
    return new CheckLinks(host.parts, {} as Answers, new AbortController().signal);
  }

  /** Flips a bit in each of these blocks of `root`, as below the file system: no time of the file shows it. */
  async rot({ paths, metadata }: PointHost, ...blocks: number[]): Promise<void> {
    const path = paths.vbdFile(ID, "root");
    for (const block of blocks) flipBit(path, block * BLOCK_SIZE_BYTES);
    const vbd = (await metadata.vbds.get(ID, "root"))!;
    if (vbd.identity === undefined) return;
    const identity = await renewedIdentity(path, vbd.identity, { isCertain: true });
    await metadata.journal.commit({ vbds: [{ ...vbd, identity }] });
    const terms = await metadata.terms.get(ID);
    if (terms?.rest === undefined) return;
    const rest = { ...terms.rest, identities: terms.rest.identities.with(0, identity) };
    await metadata.journal.commit({ terms: { ...terms, rest } });
  }

  keptFiles({ paths }: PointHost): string[] {
    const folder = join(paths.vbds, "kept-blocks", ID);
    return readdirSync(folder).map((name) => join(folder, name));
  }

  isLikeAlpha(host: PointHost): boolean {
    return host.disks()[0]!.equals(this.alpha.disks()[0]!);
  }
}
