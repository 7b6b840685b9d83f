/**
 * Decides when a problem is told to the operator, and by which host (protocol/internals/notifications.md). Each host with a notify hook keeps
 * one `Notices`, which compares the problems that the host sees with the last message that any host has sent about each.
 */

import { backOffMs } from "./back-off.ts";

export type NoticeEvent = "appeared" | "ended";

export type Problem<Entry> = {
  /** The problem's identity, the same on all hosts. */
  key: string;
  /** Details such as the VMs that it affects. An open problem is told again when it gains a detail. */
  details: readonly string[];
  /** How long the problem must last before it is told. */
  delayMs: number;
  /** How long it must be absent before its end is told. */
  endDelayMs: number;
  entry: Entry;
};

export type Sent = { event: NoticeEvent; details: readonly string[]; atMs: number };

/** The part of a notice that survives a restart. */
export type StoredNotice<Entry> = {
  problem: Problem<Entry>;
  last?: Sent | undefined;
  /** When the problem was last seen, if its appearance is still to be told. */
  owedAtMs?: number | undefined;
  /** When the problem last came back soon after it had gone. */
  returnedAtMs?: number | undefined;
};

type Notice<Entry> = StoredNotice<Entry> & {
  isPresent: boolean;
  seenAtMs: number;
  absentSinceMs?: number | undefined;
  /** When the problem's untold details have lasted long enough. */
  dueAtMs?: number | undefined;
  /** The problem is back after a gap, in which another host may have told its end. */
  mayBeEnded?: boolean;
  /** When each told detail was last seen. */
  detailsSeenAtMs: Map<string, number>;
  /** The details that an operator has muted on another host. */
  muted: readonly string[];
  /** `claimed`: this host wants to send the message, or does so. `yielded`: it waits for a host with a lower id. */
  turn?: "claimed" | "yielded" | undefined;
  waitsSinceMs?: number | undefined;
  askAtMs: number;
  failures: number;
};

/** One host's word on one problem. It has ages in place of times, because the hosts' clocks may differ. */
export type NoticeRow = {
  key: string;
  last?: { event: NoticeEvent; details: readonly string[]; ageMs: number };
  /** The host sees the problem, or has seen it too recently to call it ended. */
  isOpen?: boolean;
  isClaimed?: boolean;
  muted?: readonly string[];
};

export type NoticeReport = { host: string; rows: readonly NoticeRow[] };

export type Message<Entry> = { event: NoticeEvent; problem: Problem<Entry> };

const MINUTE_MS = 60_000;
/** A problem that comes back within this time after its end was told counts as flapping, and does so this long. */
const FLAPPING_MS = 60 * MINUTE_MS;
/** A flapping problem, and a detail, must be absent this long to count as ended. */
export const STABLE_MS: number = 15 * MINUTE_MS;
/** Short appearances of an untold problem count as one if they are no further apart than this. */
const UNTOLD_KEPT_MS = 5 * MINUTE_MS;
/** An end is remembered this long, for hosts that were down when it was told. */
const END_KEPT_MS = 7 * 24 * 60 * MINUTE_MS;
const CLAIM_AGAIN_MS = 1_000;
const OPEN_AGAIN_MS = MINUTE_MS;
/** After waiting this long for another host's message, this host sends its own. */
export const PATIENCE_MS: number = 2 * MINUTE_MS;
const RETRY = { firstMs: 5_000, maxMs: 5 * MINUTE_MS };

export class Notices<Entry> {
  readonly #self: string;
  readonly #notices = new Map<string, Notice<Entry>>();
  #failures = 0;
  #retryAtMs = 0;

  constructor(self: string, stored: readonly StoredNotice<Entry>[] = []) {
    this.#self = self;
    for (const notice of stored) this.#notices.set(notice.problem.key, noticeOf(notice));
  }

  stored(): StoredNotice<Entry>[] {
    return [...this.#notices.values()]
      .filter(({ last, owedAtMs }) => last !== undefined || owedAtMs !== undefined)
      .map(({ problem, last, owedAtMs, returnedAtMs }) => ({ problem, last, owedAtMs, returnedAtMs }));
  }

  /** Takes the problems that this host sees now. `isHidden`: the problem could not be seen even if it went on. */
  observe(problems: readonly Problem<Entry>[], isHidden: (entry: Entry) => boolean, nowMs: number): void {
    const present = new Map(problems.map((problem) => [problem.key, problem]));
    for (const problem of problems)
      if (!this.#notices.has(problem.key)) this.#notices.set(problem.key, noticeOf({ problem }));
    for (const [key, notice] of this.#notices) {
      const problem = present.get(key);
      if (problem !== undefined) {
        see(notice, problem, nowMs);
        continue;
      }
      notice.isPresent = false;
      notice.absentSinceMs = isHidden(notice.problem.entry) ? undefined : (notice.absentSinceMs ?? nowMs);
      if (nowMs - notice.seenAtMs > UNTOLD_KEPT_MS) notice.dueAtMs = undefined;
      if (isOver(notice, nowMs)) this.#notices.delete(key);
    }
  }

  /** Claims the messages that are due. If it returns true, ask the other hosts, and pass their reports to `decide`. */
  claim(nowMs: number): boolean {
    let isAnyDue = false;
    for (const notice of this.#notices.values()) {
      isAnyDue ||= notice.mayBeEnded === true;
      if (eventDue(notice, nowMs) === undefined) endTurn(notice);
      else if (nowMs >= Math.max(notice.askAtMs, this.#retryAtMs)) {
        notice.turn ??= "claimed";
        isAnyDue = true;
      }
    }
    return isAnyDue;
  }

  /** Returns the messages that this host sends. Call `sent` after each, or `failed` after the first that fails. */
  decide(reports: readonly NoticeReport[], nowMs: number): Message<Entry>[] {
    const words = Map.groupBy(
      reports.flatMap(({ host, rows }) => rows.map((row) => ({ ...row, host }))),
      ({ key }) => key,
    );
    // A message that the hook refuses must not hold up the others.
    const notices = [...this.#notices.values()].sort((a, b) => a.failures - b.failures);
    return notices.flatMap((notice) => {
      if (notice.turn === undefined && !notice.mayBeEnded) return [];
      const rows = words.get(notice.problem.key) ?? [];
      learn(notice, rows, nowMs);
      if (notice.turn === undefined) return [];
      const event = eventDue(notice, nowMs);
      if (event === undefined) endTurn(notice);
      else if (event === "ended" && rows.some(({ isOpen }) => isOpen)) endTurn(notice, nowMs + OPEN_AGAIN_MS);
      else if (this.#hasTurn(notice, rows, nowMs)) return [{ event, problem: notice.problem }];
      return [];
    });
  }

  sent({ event, problem }: Message<Entry>, nowMs: number): void {
    const notice = this.#notices.get(problem.key)!;
    const details = event === "appeared" ? [...new Set([...toldDetails(notice), ...problem.details])] : [];
    Object.assign(notice, { last: { event, details, atMs: nowMs }, failures: 0 });
    settle(notice);
    endTurn(notice);
    this.#failures = 0;
  }

  /** Gives up all claims, so that other hosts can send the messages while this host waits to try again. */
  failed({ problem }: Message<Entry>, nowMs: number): void {
    this.#notices.get(problem.key)!.failures += 1;
    this.#retryAtMs = nowMs + backOffMs(this.#failures++, RETRY);
    for (const notice of this.#notices.values()) endTurn(notice);
  }

  report(nowMs: number): NoticeRow[] {
    const rows = [...this.#notices.values()].map((notice) => {
      const { problem, last, turn, isPresent, absentSinceMs } = notice;
      const isOpen = isPresent || (absentSinceMs !== undefined && nowMs < endAtMs(notice));
      const row: NoticeRow = { key: problem.key, isOpen, isClaimed: turn === "claimed" };
      if (last !== undefined)
        row.last = { event: last.event, details: last.details, ageMs: Math.max(0, nowMs - last.atMs) };
      return row;
    });
    // The caller may have to cut the list short.
    return rows.sort((a, b) => Number(b.isOpen || b.isClaimed) - Number(a.isOpen || a.isClaimed));
  }

  /** Returns when a message can next be due if no problem changes; Infinity for never. */
  nextAtMs(): number {
    let nextMs = Number.POSITIVE_INFINITY;
    for (const notice of this.#notices.values())
      nextMs = Math.min(nextMs, Math.max(dueAtMs(notice), notice.askAtMs, this.#retryAtMs));
    return nextMs;
  }

  /**
   * A host sends only if it has claimed the message before it asked, and no other host had a claim then. Of two hosts
   * that do so at once, at least one sees the other's claim. The host with the higher id withdraws.
   */
  #hasTurn(notice: Notice<Entry>, rows: readonly (NoticeRow & { host: string })[], nowMs: number): boolean {
    const rivals = rows.filter(({ isClaimed }) => isClaimed);
    if (notice.turn === "claimed" && rivals.length === 0) return true;
    notice.waitsSinceMs ??= nowMs;
    if (nowMs - notice.waitsSinceMs >= PATIENCE_MS) return true;
    notice.turn = rivals.some(({ host }) => host < this.#self) ? "yielded" : "claimed";
    notice.askAtMs = rivals.length === 0 ? nowMs : nowMs + CLAIM_AGAIN_MS;
    return false;
  }
}

function noticeOf<Entry>(stored: StoredNotice<Entry>): Notice<Entry> {
  const seenAtMs = stored.owedAtMs ?? 0;
  return {
    ...stored,
    isPresent: false,
    seenAtMs,
    detailsSeenAtMs: new Map(),
    muted: [],
    askAtMs: 0,
    failures: 0,
  };
}

function see<Entry>(notice: Notice<Entry>, problem: Problem<Entry>, nowMs: number): void {
  const { last, absentSinceMs } = notice;
  const isRecent = last?.event === "appeared" || (last !== undefined && nowMs - last.atMs < FLAPPING_MS);
  if (absentSinceMs !== undefined && isRecent) notice.returnedAtMs = nowMs;
  if (!notice.isPresent && last?.event === "appeared") notice.mayBeEnded = true;
  Object.assign(notice, { problem, isPresent: true, seenAtMs: nowMs, absentSinceMs: undefined });
  forgetOldDetails(notice, nowMs);
  if (!hasNews(notice)) {
    settle(notice);
    return;
  }
  notice.dueAtMs = Math.min(notice.dueAtMs ?? Number.POSITIVE_INFINITY, nowMs + problem.delayMs);
  if (nowMs >= notice.dueAtMs || notice.owedAtMs !== undefined) notice.owedAtMs = nowMs;
}

/** Forgets the told details that have long been absent, so that their return is told. */
function forgetOldDetails(notice: Notice<unknown>, nowMs: number): void {
  const { last, problem, detailsSeenAtMs: before } = notice;
  if (last === undefined) return;
  const present = new Set(problem.details);
  const seenAtMs = (detail: string): number => (present.has(detail) ? nowMs : (before.get(detail) ?? nowMs));
  const details = last.details.filter((detail) => nowMs - seenAtMs(detail) < STABLE_MS);
  notice.detailsSeenAtMs = new Map(details.map((detail) => [detail, seenAtMs(detail)]));
  notice.last = { ...last, details };
}

/** Takes over the messages that other hosts have sent. */
function learn(notice: Notice<unknown>, rows: readonly NoticeRow[], nowMs: number): void {
  const all = rows.flatMap(({ last }): Sent[] =>
    last === undefined ? [] : [{ event: last.event, details: last.details, atMs: nowMs - last.ageMs }],
  );
  if (notice.last !== undefined) all.push(notice.last);
  all.sort((a, b) => a.atMs - b.atMs);
  const sinceEnd = all.slice(all.findLastIndex(({ event }) => event === "ended") + 1);
  const newest = all.at(-1);
  if (newest !== undefined)
    notice.last = { ...newest, details: [...new Set(sinceEnd.flatMap(({ details }) => details))] };
  notice.muted = rows.flatMap(({ muted = [] }) => muted);
  const isToldWhole = newest?.event === "ended" && !notice.isPresent && newest.atMs > notice.seenAtMs;
  notice.mayBeEnded = false;
  if (isToldWhole || !hasNews(notice)) settle(notice);
  else if (notice.isPresent) notice.dueAtMs ??= nowMs + notice.problem.delayMs;
}

function toldDetails({ last }: Notice<unknown>): readonly string[] {
  return last?.event === "appeared" ? last.details : [];
}

function hasNews(notice: Notice<unknown>): boolean {
  const { details } = notice.problem;
  if (details.length === 0) return notice.last?.event !== "appeared";
  const known = new Set([...toldDetails(notice), ...notice.muted]);
  return details.some((detail) => !known.has(detail));
}

function settle(notice: Notice<unknown>): void {
  notice.owedAtMs = undefined;
  notice.dueAtMs = undefined;
}

function endTurn(notice: Notice<unknown>, askAtMs?: number): void {
  notice.turn = undefined;
  notice.waitsSinceMs = undefined;
  notice.askAtMs = askAtMs ?? 0;
}

function endAtMs({ problem, absentSinceMs, returnedAtMs }: Notice<unknown>): number {
  if (absentSinceMs === undefined) return Number.POSITIVE_INFINITY;
  const isFlapping = returnedAtMs !== undefined && absentSinceMs - returnedAtMs < FLAPPING_MS;
  return absentSinceMs + (isFlapping ? STABLE_MS : problem.endDelayMs);
}

function dueAtMs(notice: Notice<unknown>): number {
  if (notice.owedAtMs !== undefined) return 0;
  if (notice.isPresent) return notice.dueAtMs ?? Number.POSITIVE_INFINITY;
  return notice.last?.event === "appeared" ? endAtMs(notice) : Number.POSITIVE_INFINITY;
}

function eventDue(notice: Notice<unknown>, nowMs: number): NoticeEvent | undefined {
  if (notice.owedAtMs !== undefined) return "appeared";
  return !notice.isPresent && nowMs >= dueAtMs(notice) ? "ended" : undefined;
}

function isOver({ last, owedAtMs, dueAtMs }: Notice<unknown>, nowMs: number): boolean {
  if (owedAtMs !== undefined || dueAtMs !== undefined) return false;
  return last === undefined || (last.event === "ended" && nowMs - last.atMs > END_KEPT_MS);
}
