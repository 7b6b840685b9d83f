/**
 * Knows which members this host works with (CLUSTER.md §16.9). Asks a member once after each start of that member's daemon.
 * Every refusal of a VM, a replica or a job for its host's version comes from here.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { HOSTS_PROTOCOL } from "../../../protocol/limits.ts";
import type { MemberStatus } from "../../../protocol/membership/messages.ts";
import {
  gapBetween,
  isBefore,
  type Release,
  releaseUpTo060,
  VERSION_PROTOCOL,
  type VersionGap,
} from "../../../protocol/versions.ts";
import { Semaphore, untilAborted } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import { refusalOf } from "../../errors/peer-words.ts";
import type { VersionVerdict } from "../../ipc/control-side.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import type { Network } from "../../transport/network.ts";
import type { Links } from "./links.ts";
import { askHost } from "./request.ts";
import { answerVersion, askVersion, ToldRelease, VersionText } from "./version-request.ts";

export type HostVersionsDeps = {
  own: Release & { name: string };
  links: Pick<Links, "connect" | "existing">;
  membership: {
    view(host: string): { life: string } | undefined;
    views(): readonly { host: string; status: MemberStatus }[];
    isMember(host: string): boolean;
    onChange(listener: (change: { host: string; to: MemberStatus | undefined }) => void): unknown;
  };
  nameOf(host: string): string;
  log: Log;
};

const ANSWER_MS = 5_000;
/** `survey` waits this long for answers, and asks at most this many hosts. The next call asks the next ones. */
const SURVEY = { waitMs: 2_000, hostsMax: 256, atOnce: 8 };
/** The most releases that are kept of hosts that are about to join. */
const JOINERS_MAX = 256;

export class HostVersions {
  readonly #deps: HostVersionsDeps;
  /** The hosts that this one does not work with. They stay known after a restart, also while they are silent. */
  readonly #refused: JsonFile<Record<string, Release>>;
  /** `life`: the run of the host's daemon that has answered. */
  readonly #answers = new Map<string, { life: string | undefined; release: Release }>();
  readonly #asking = new Map<string, Promise<void>>();
  readonly #surveyed = new Set<string>();
  readonly #joiners = new Map<string, Release>();
  readonly #slots = new Semaphore(SURVEY.atOnce);
  readonly #started = Promise.withResolvers<void>();
  #onGap: (host: string) => Promise<void> = async () => undefined;

  constructor(deps: HostVersionsDeps, file: string) {
    const { membership, links, log } = deps;
    this.#deps = deps;
    this.#refused = new JsonFile(file, {
      schema: z.record(z.string(), ToldRelease),
      empty: {},
      onDamage: (error) => log.warn("the versions of other hosts could not be read", { file, error }),
    });
    membership.onChange(({ host, to }) => {
      if (to === "alive" && links.existing(host, VERSION_PROTOCOL) !== undefined) void this.#learn(host);
    });
  }

  /** Call it before the network starts. */
  serve(network: Pick<Network, "handle">): Promise<void> {
    return answerVersion(network, this.#told(), (host, release) => {
      if (this.#joiners.size >= JOINERS_MAX) this.#joiners.clear();
      this.#joiners.set(host, release);
    });
  }

  /** Call it when the network has started. The data process starts earlier, and its questions wait for this. */
  start(): void {
    this.#started.resolve();
  }

  /** `listener` runs before a gap to a host begins or ends, and whenever the host has confirmed it. */
  beforeGapChanges(listener: (host: string) => Promise<void>): void {
    this.#onGap = listener;
  }

  /** Returns the gap to a host by its last answer, without asking it. */
  knownGap(host: string): VersionGap | undefined {
    const release = this.#lastOf(host);
    return release && gapBetween(this.#deps.own, { ...release, name: this.#deps.nameOf(host) });
  }

  /** Asks the host if its daemon is new. If it is silent, its last answer counts. Never rejects. */
  async verdictOn(host: string): Promise<VersionVerdict> {
    await this.#learn(host);
    return this.knownGap(host) ?? (this.#lastOf(host) === undefined ? "unknown" : "fits");
  }

  /** Throws HOST_TOO_OLD. A host that has never answered passes: the data process lets no data reach it. */
  async refuse(host: string): Promise<void> {
    await this.#learn(host);
    const gap = this.knownGap(host);
    if (gap !== undefined) throw new NodeError("HOST_TOO_OLD", gap);
  }

  /** Returns what `refuse` would throw, as one text with the remedy. */
  whyRefused(host: string): Promise<string | undefined> {
    return this.refuse(host).then(
      () => undefined,
      (error: unknown) => refusalOf(error).reason,
    );
  }

  /** Throws HOST_TOO_OLD for a host that wants to join. */
  refuseJoiner(host: string, name: string): void {
    const gap = gapBetween(this.#deps.own, { ...(this.#joiners.get(host) ?? releaseUpTo060()), name });
    this.#joiners.delete(host);
    if (gap !== undefined) throw new NodeError("HOST_TOO_OLD", gap);
  }

  /** Asks the living members whose daemons are new, and returns the gaps to all members. */
  async survey(): Promise<VersionGap[]> {
    const { membership } = this.#deps;
    const asked = membership
      .views()
      .filter(({ host, status }) => status === "alive" && !this.#isCurrent(host) && !this.#surveyed.has(host))
      .slice(0, SURVEY.hostsMax)
      .map(({ host }) => {
        this.#surveyed.add(host);
        return this.#slots.run(() => this.#learn(host)).finally(() => this.#surveyed.delete(host));
      });
    await untilAborted(Promise.all(asked), AbortSignal.timeout(SURVEY.waitMs)).catch(() => undefined);
    const hosts = Object.keys(this.#refused.read()).filter((host) => membership.isMember(host));
    return hosts.flatMap((host) => this.knownGap(host) ?? []);
  }

  /** True if every member is known to run this version or a later one. */
  async allRun(version: string): Promise<boolean> {
    const { membership } = this.#deps;
    await this.survey();
    const members = membership.views().filter(({ host }) => membership.isMember(host));
    return members.every(({ host }) => !isBefore(this.#lastOf(host)?.version ?? "0.0.0", version));
  }

  /** True if the host is known to run an earlier version than this one. */
  async runsBefore(host: string, version: string): Promise<boolean> {
    await this.#learn(host);
    return isBefore(this.#lastOf(host)?.version ?? version, version);
  }

  #told(): Release {
    const { version, oldest } = this.#deps.own;
    return { version, oldest };
  }

  #lastOf(host: string): Release | undefined {
    return this.#answers.get(host)?.release ?? this.#refused.read()[host];
  }

  #isCurrent(host: string): boolean {
    const life = this.#answers.get(host)?.life;
    return life !== undefined && life === this.#deps.membership.view(host)?.life;
  }

  #learn(host: string): Promise<void> {
    if (this.#isCurrent(host)) return Promise.resolve();
    const asking =
      this.#asking.get(host) ??
      this.#ask(host)
        .catch((error: unknown) =>
          this.#deps.log.debug("a host does not tell its version", { peer: host, reason: messageOf(error) }),
        )
        .finally(() => this.#asking.delete(host));
    this.#asking.set(host, asking);
    return asking;
  }

  async #ask(host: string): Promise<void> {
    const { links, membership, own, log, nameOf } = this.#deps;
    await this.#started.promise;
    // Read this first: if the host restarts meanwhile, it is asked again.
    const life = membership.view(host)?.life;
    const signal = AbortSignal.timeout(ANSWER_MS);
    const connection = await links.connect(host, VERSION_PROTOCOL, signal);
    const release =
      (await askVersion(connection, this.#told(), signal)) ?? (await this.#inFacts(host, signal));
    const gap = gapBetween(own, { ...release, name: nameOf(host) });
    if (gap !== undefined) log.warn("two hosts do not work together until the older one is updated", gap);
    if (gap !== undefined || host in this.#refused.read()) {
      await this.#onGap(host);
      await this.#store(host, gap && release);
    }
    this.#answers.set(host, { life, release });
  }

  async #inFacts(host: string, signal: AbortSignal): Promise<Release> {
    const facts = await askHost(
      this.#deps.links,
      { host, protocol: HOSTS_PROTOCOL },
      { ask: "facts" },
      signal,
    );
    return releaseUpTo060(z.object({ version: VersionText }).parse(facts).version);
  }

  async #store(host: string, release: Release | undefined): Promise<void> {
    const edit = ({ [host]: _, ...others }: Record<string, Release>): Record<string, Release> =>
      release === undefined ? others : { ...others, [host]: release };
    await this.#refused.change(edit).catch((error: unknown) => {
      this.#refused.assume(edit(this.#refused.read()));
      this.#deps.log.warn("the version of another host could not be saved", { error });
    });
  }
}
