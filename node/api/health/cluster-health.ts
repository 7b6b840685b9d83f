/**
 * Asks other hosts for the health of their VMs (`ownHealth`), so that an operator may ask any host. A host is
 * believed only about VMs that it has, or has a replica of.
 */

import type { Placement } from "../../../protocol/placement.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { CopyCheck } from "../../contract/schemas/checks.ts";
import {
  type Health,
  type HealthPart,
  type StatusProblem,
  StatusProblemCode,
} from "../../contract/schemas/status.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import { wordsOf } from "../../errors/peer-words.ts";
import type { ApiDeps } from "../deps.ts";
import type { Changes } from "../events/changes.ts";
import { hostNameOf } from "../names.ts";

export type ToldHealth = {
  wants: readonly StatusProblem[];
  /** The replication state of each VM, by VM id. */
  replicated: ReadonlyMap<string, Health["replicated"][number]>;
  /** The last check of each copy that these hosts store. */
  checks: readonly CopyCheck[];
  /** The names of the live hosts with replicated VMs that have not answered, and of all that were not asked. */
  unheard: readonly string[];
};

type Deps = Pick<ApiDeps, "self" | "hostName" | "peers" | "placements" | "membership" | "reader"> & {
  eventLog: { changes: Changes };
};

/** A host to ask, and the VMs that it may report on. `news`: the highest sequence number of their placement records. */
type Witness = { host: string; claims: Placement[]; news: number };

type Question = {
  atMs: number;
  /** `OUTDATED` once the host has changed since the request. */
  news: number;
  /** Whether a caller has got an answer without this request's. */
  isLate?: boolean;
  /** The pending request, until the host answers or fails. Never rejects. */
  open?: Promise<void> | undefined;
  /** The host's last answer. It stays while a new request is pending. */
  answer?: { health: Health; atMs: number } | undefined;
};

const OUTDATED = -1;
/** One call asks at most this many hosts. In a larger cluster, the next call asks the next ones. */
const ASKED_MAX = 256;
/** Up to this many hosts are asked for their whole report, which serves all callers. More are asked for one part. */
const WHOLE_REPORTS_MAX = 16;
/** Answers are cached for `KEPT_MS_PER_HOST * number of hosts`, which limits the request rate. */
export const KEPT_MS_PER_HOST = 250;
const KEPT_MS_MIN = 1_000;
/** How long an expired answer is still used while no newer one has arrived. */
const GRACE_MS = 30_000;
/** Callers wait this long for a request, from its start. A late answer is kept for the next caller. */
const WAIT_MS = { status: 2_000, rows: 500 };
const ANSWER_MS = 10_000;
/** After a failed request, the host is asked again this soon, however large the cluster is. */
const RETRY_MS = 5_000;

/** The last request to each host. */
type Questions = Map<string, Question>;

export function partOfHealth(health: Health, only: HealthPart | undefined): Health {
  const { wants, replicated, checks = [] } = health;
  switch (only) {
    case "problems":
      return { wants, replicated: [], checks: checks.filter(hasFound) };
    case "replicated":
      return { wants: [], replicated };
    case "checks":
      return { wants: [], replicated: [], checks };
    case undefined:
      return health;
  }
}

export class ClusterHealth {
  readonly #deps: Deps;
  readonly #now: () => number;
  readonly #questions: Record<HealthPart | "whole", Questions> = {
    whole: new Map(),
    problems: new Map(),
    replicated: new Map(),
    checks: new Map(),
  };

  constructor(deps: Deps, now: () => number = () => performance.now()) {
    this.#deps = deps;
    this.#now = now;
    deps.eventLog.changes.onChange((host) => {
      if (host === undefined) return;
      for (const questions of Object.values(this.#questions)) {
        const question = questions.get(host);
        if (question !== undefined) question.news = OUTDATED;
      }
    });
  }

  /** Makes the next caller ask again. Call this when a command of this host has changed another host's answer. */
  refresh(): void {
    for (const questions of Object.values(this.#questions))
      for (const [host, { answer }] of questions) questions.set(host, { atMs: 0, news: OUTDATED, answer });
  }

  forStatus(): Promise<ToldHealth> {
    return this.#told(this.#witnesses(), "problems");
  }

  /** Returns the state of the replicas of other hosts' VMs. With `owner`, asks only that host. */
  async replicated(owner?: string): Promise<ToldHealth["replicated"]> {
    const owners = this.#witnesses().filter(
      ({ host, claims }) => host === (owner ?? host) && claims.some((claim) => claim.host === host),
    );
    return (await this.#told(owners, "replicated")).replicated;
  }

  /** Returns the last checks of the copies on other hosts, of one VM or of all. */
  async checks(domain?: string): Promise<CopyCheck[]> {
    const isAsked = (each: { domain: string }): boolean => each.domain === (domain ?? each.domain);
    const holders = this.#witnesses().filter(({ claims }) => claims.some(isAsked));
    return (await this.#told(holders, "checks")).checks.filter(isAsked);
  }

  /** Returns the live hosts that have a VM or a replica, and forgets the answers of all others. */
  #witnesses(): Witness[] {
    const { self, placements, membership } = this.#deps;
    const all = new Map<string, Witness>();
    const add = (host: string, claim: Placement): void => {
      const witness = all.get(host);
      if (witness === undefined) return void all.set(host, { host, claims: [claim], news: claim.seq });
      witness.claims.push(claim);
      witness.news = Math.max(witness.news, claim.seq);
    };
    for (const { claim } of placements.views()) {
      add(claim.host, claim);
      for (const { host } of claim.replicas) add(host, claim);
    }
    const isAsked = (host: string): boolean =>
      host !== self && all.has(host) && ["alive", "suspect"].includes(membership.statusOf(host) ?? "");
    for (const questions of Object.values(this.#questions))
      for (const host of questions.keys()) if (!isAsked(host)) questions.delete(host);
    return [...all.values()].filter(({ host }) => isAsked(host));
  }

  async #told(witnesses: readonly Witness[], part: HealthPart): Promise<ToldHealth> {
    const waitMs = part === "problems" ? WAIT_MS.status : WAIT_MS.rows;
    const params = witnesses.length > WHOLE_REPORTS_MAX ? { only: part } : {};
    const questions = this.#questions[params.only ?? "whole"];
    const keptMs = Math.max(KEPT_MS_MIN, KEPT_MS_PER_HOST * witnesses.length);
    const due = this.#due(questions, witnesses, keptMs);
    for (const witness of due.slice(0, ASKED_MAX)) this.#ask(questions, witness, params);
    const unasked = new Set(due.slice(ASKED_MAX).map(({ host }) => host));
    await Promise.all(witnesses.map(({ host }) => this.#answered(questions.get(host), waitMs)));
    const wants: StatusProblem[] = [];
    const replicated = new Map<string, Health["replicated"][number]>();
    const checks: CopyCheck[] = [];
    const unheard: string[] = [];
    for (const { host, claims } of witnesses) {
      const hostName = hostNameOf(this.#deps, host);
      const own = claims.filter((claim) => claim.host === host);
      const answer = questions.get(host)?.answer;
      if (answer === undefined || this.#now() - answer.atMs > keptMs + GRACE_MS) {
        if (own.some(hasReplica) || unasked.has(host)) unheard.push(hostName);
        continue;
      }
      wants.push(...credibleProblems(answer.health, claims).map((entry) => asSeenHere(entry, hostName)));
      checks.push(...credibleChecks(answer.health, claims, hostName));
      const ids = new Set(own.map(({ domain }) => domain));
      for (const row of answer.health.replicated) if (ids.has(row.domain)) replicated.set(row.domain, row);
    }
    return { wants, replicated, checks, unheard };
  }

  /** Returns the hosts to ask now. Those that were asked longest ago come first. */
  #due(questions: Questions, witnesses: readonly Witness[], keptMs: number): Witness[] {
    const askedAtMs = ({ host }: Witness): number => questions.get(host)?.atMs ?? -1;
    const isDue = ({ host, news }: Witness): boolean => {
      const last = questions.get(host);
      if (last === undefined) return true;
      const hasFailed = last.answer === undefined || last.answer.atMs < last.atMs;
      const restMs = hasFailed ? Math.min(keptMs, RETRY_MS) : keptMs;
      return last.open === undefined && (last.news !== news || this.#now() - last.atMs >= restMs);
    };
    return witnesses.filter(isDue).sort((a, b) => askedAtMs(a) - askedAtMs(b));
  }

  #ask(questions: Questions, { host, news }: Witness, params: { only?: HealthPart }): void {
    const last = questions.get(host);
    const question: Question = { atMs: this.#now(), news, answer: last?.answer };
    questions.set(host, question);
    question.open = this.#deps.reader
      .read(host, { method: "health", params }, ANSWER_MS)
      .then(({ wants, replicated, checks = [] }) => {
        const health = {
          wants: wants.filter(isShort),
          replicated: replicated.filter(isShort),
          checks: checks.filter(isShort),
        };
        question.answer = { health, atMs: this.#now() };
        // Only a change makes clients read again. Otherwise they would never stop asking a slow host.
        if (question.news === OUTDATED || (question.isLate && last?.news !== news))
          this.#deps.eventLog.changes.noteLateReport();
      })
      // Ignore the error: the host is silent, and `unheard` names it.
      .catch(() => undefined)
      .finally(() => {
        question.open = undefined;
      });
  }

  async #answered(question: Question | undefined, waitMs: number): Promise<void> {
    const { open, atMs = 0 } = question ?? {};
    const leftMs = Math.ceil(atMs + waitMs - this.#now());
    if (open !== undefined && leftMs > 0)
      await untilAborted(open, AbortSignal.timeout(leftMs)).catch(() => undefined);
    if (question?.open !== undefined) question.isLate = true;
  }
}

function hasFound({ findings, problem }: CopyCheck): boolean {
  return findings.length > 0 || problem !== undefined;
}

/** Only a recovery point can be of the VM's present generation. */
function hasReplica({ replicas, generation }: Placement): boolean {
  return replicas.some((replica) => replica.generation === generation);
}

function credibleProblems({ wants }: Health, claims: readonly Placement[]): Health["wants"] {
  if (wants.length === 0) return [];
  const names = new Set(claims.map(({ name }) => name));
  return wants.filter(({ domain, domains }) => names.has(domain ?? domains?.[0] ?? ""));
}

/** Accepts a host's check results only for copies that it stores. The results may use a VM's former name. */
function credibleChecks(
  { checks = [] }: Health,
  claims: readonly Placement[],
  hostName: string,
): CopyCheck[] {
  if (checks.length === 0) return [];
  const names = new Map(claims.map(({ domain, name }) => [domain, name]));
  return checks.flatMap((copy) => {
    const name = names.get(copy.domain);
    return name === undefined ? [] : [{ ...copy, name, hostName }];
  });
}

/** Rewords a problem that `hostName` has written for its own users. */
function asSeenHere(
  { code, says, remedy, ...entry }: Health["wants"][number],
  hostName: string,
): StatusProblem {
  const placed = (text: string): string => {
    const lacksPlace = text.includes("`") && !/` (?:on|there)\b/.test(text);
    return wordsOf(hostName, text) + (lacksPlace ? `; run this on ${hostName}` : "");
  };
  return {
    ...entry,
    code: StatusProblemCode.safeParse(code).data ?? "HEALTH_UNKNOWN",
    says: remedy === undefined ? placed(says) : wordsOf(hostName, says),
    ...(remedy !== undefined && { remedy: placed(remedy) }),
  };
}
