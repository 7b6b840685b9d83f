/**
 * Tells the operator when an entry of `status` appears or ends. It reads `status`, asks the other hosts and runs the
 * hook when `protocol/notices.ts` says so. Without the hook, it only looks for that file.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { type NoticeReport, type NoticeRow, Notices } from "../../../protocol/notices.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { SettingWarning } from "../../config/setting-warnings.ts";
import { StatusProblem } from "../../contract/schemas/status.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import type { NotifyHook } from "./notify-hook.ts";
import { problemsOf } from "./problems.ts";

export type NotifierDeps = {
  self: string;
  hook: NotifyHook;
  log: Pick<Log, "warn">;
  nowMs(): number;
  wants(): Promise<readonly StatusProblem[]>;
  /** The names of the members that this host does not hear now. */
  unheardHosts(): Promise<ReadonlySet<string>>;
  /** The ids of the other hosts that are alive. */
  others(): readonly string[];
  /** Asks another host for its `report`. */
  ask(host: string): Promise<readonly NoticeRow[]>;
};

const FORMAT = "sojourn-notices-v1";
const Details = z.array(z.string()).readonly();
const StoredNotice = z.object({
  problem: z.object({
    key: z.string(),
    details: Details,
    delayMs: z.number(),
    endDelayMs: z.number(),
    entry: StatusProblem,
  }),
  last: z.object({ event: z.enum(["appeared", "ended"]), details: Details, atMs: z.number() }).optional(),
  owedAtMs: z.number().optional(),
  returnedAtMs: z.number().optional(),
});
const Stored = z.object({ format: z.literal(FORMAT), notices: z.array(StoredNotice) });

/** `status` asks every host, so a large cluster reads it less often. */
const LOOK_EVERY_MS = 20_000;
const LOOK_EVERY_MS_PER_HOST = 2_000;
/** The least pause between two looks, however many events arrive. */
const REST_MS = 250;
const REST_MS_PER_HOST = 50;
const STATUS_TIMEOUT_MS = 30_000;

export class Notifier {
  readonly #deps: NotifierDeps;
  readonly #file: JsonFile<z.infer<typeof Stored>>;
  readonly #stopping = new AbortController();
  /** Undefined while this host has no hook. */
  #notices: Notices<StatusProblem> | undefined;
  #storedState = "";
  #failure: string | undefined;
  #timer: NodeJS.Timeout | undefined;
  #looking: Promise<void> | undefined;
  #isChanged = false;

  constructor(deps: NotifierDeps, path: string) {
    this.#deps = deps;
    this.#file = new JsonFile(path, {
      schema: Stored,
      empty: { format: FORMAT, notices: [] },
      onDamage: (error) =>
        deps.log.warn("the list of told problems cannot be read, so they may be told again", {
          path,
          reason: messageOf(error),
        }),
    });
  }

  /** Looks soon, and from then on regularly. Call it at the start, and whenever `status` may have changed. */
  wake(): void {
    if (this.#isChanged) return;
    this.#isChanged = true;
    if (this.#looking === undefined) this.#schedule();
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    clearTimeout(this.#timer);
    await this.#looking;
  }

  report(): NoticeRow[] {
    return this.#notices?.report(this.#deps.nowMs()) ?? [];
  }

  /** Returns the hook's last failure for `status`, until the hook succeeds. */
  warnings(): SettingWarning[] {
    if (this.#failure === undefined) return [];
    return [
      {
        found: `the hook ${this.#deps.hook.path} has failed: ${this.#failure}`,
        costs: "this host tells nobody of problems until the hook works",
        remedy: "correct the hook, and test it with `sojourn doctor --notify`",
      },
    ];
  }

  /** Sends a test message. */
  async test(): Promise<{ path: string; failure?: string }> {
    const { hook } = this.#deps;
    if (!(await hook.exists())) return { path: hook.path, failure: "it does not exist" };
    const failure = await hook.run({ event: "test" }, this.#stopping.signal);
    if (failure !== undefined) return { path: hook.path, failure };
    this.#failure = undefined;
    this.wake();
    return { path: hook.path };
  }

  /** Reads `status` once, and sends the messages that are due. */
  async look(): Promise<void> {
    const { self, hook, nowMs } = this.#deps;
    if (!(await hook.exists())) {
      this.#notices = undefined;
      this.#failure = undefined;
      return;
    }
    this.#notices ??= new Notices(self, this.#file.read().notices);
    const notices = this.#notices;
    const signal = AbortSignal.any([this.#stopping.signal, AbortSignal.timeout(STATUS_TIMEOUT_MS)]);
    // Read the hosts first: the problems of a host that returns in between are still missing from `status`.
    const unheard = await untilAborted(this.#deps.unheardHosts(), signal);
    const problems = await untilAborted(this.#deps.wants(), signal);
    notices.observe(problemsOf(problems), ({ host = "" }) => unheard.has(host), nowMs());
    await this.#store(notices);
    if (notices.claim(nowMs())) await this.#send(notices);
  }

  async #send(notices: Notices<StatusProblem>): Promise<void> {
    const { hook, nowMs } = this.#deps;
    const { signal } = this.#stopping;
    const reports = await untilAborted(this.#reports(), signal);
    for (const message of notices.decide(reports, nowMs())) {
      if (signal.aborted) break;
      this.#failure = await hook.run({ event: message.event, entry: message.problem.entry }, signal);
      if (this.#failure !== undefined) {
        notices.failed(message, nowMs());
        break;
      }
      notices.sent(message, nowMs());
      await this.#store(notices);
    }
    await this.#store(notices);
  }

  /** Leaves out the hosts that do not answer, or do not know the method: in doubt, a problem is told twice. */
  async #reports(): Promise<NoticeReport[]> {
    const { others, ask } = this.#deps;
    const answers = await Promise.allSettled(others().map(async (host) => ({ host, rows: await ask(host) })));
    return answers.flatMap((answer) => (answer.status === "fulfilled" ? [answer.value] : []));
  }

  /** Writes the file only for a new message or debt: the sentences of open problems change all the time. */
  async #store(notices: Notices<StatusProblem>): Promise<void> {
    const stored = notices.stored();
    const state = JSON.stringify(
      stored.map(({ problem, last, owedAtMs, returnedAtMs }) => [
        problem.key,
        last,
        owedAtMs !== undefined,
        returnedAtMs,
      ]),
    );
    if (state === this.#storedState) return;
    this.#storedState = state;
    // A full disk must not keep the operator from being told of it.
    await this.#file
      .change(() => ({ format: FORMAT, notices: stored }))
      .catch((error: unknown) => {
        this.#storedState = "";
        this.#deps.log.warn("the list of told problems could not be saved", { error });
      });
  }

  #schedule(hasFailed = false): void {
    clearTimeout(this.#timer);
    if (this.#stopping.signal.aborted) return;
    const hosts = this.#deps.others().length;
    const everyMs = Math.max(LOOK_EVERY_MS, hosts * LOOK_EVERY_MS_PER_HOST);
    const dueInMs = hasFailed ? everyMs : (this.#notices?.nextAtMs() ?? Infinity) - this.#deps.nowMs();
    const waitMs = this.#isChanged ? 0 : Math.min(everyMs, dueInMs);
    const begin = (): void => {
      this.#isChanged = false;
      this.#looking = this.#lookAndSchedule();
    };
    this.#timer = setTimeout(begin, Math.max(waitMs, REST_MS + hosts * REST_MS_PER_HOST)).unref();
  }

  async #lookAndSchedule(): Promise<void> {
    let hasFailed = false;
    try {
      await this.look();
    } catch (error) {
      hasFailed = true;
      if (!this.#stopping.signal.aborted)
        this.#deps.log.warn("the status could not be read for the notify hook", { error });
    }
    this.#looking = undefined;
    this.#schedule(hasFailed);
  }
}
