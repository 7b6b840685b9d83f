/** Runs `hooks/notify` with one message. */

import { join } from "node:path";
import type { NoticeEvent } from "../../../protocol/notices.ts";
import type { StatusProblem } from "../../contract/api.ts";
import { hookExists, runHook } from "../../system/hooks/run-hook.ts";
import type { Log } from "../../system/log.ts";
import { printable } from "../../system/printable.ts";

export type Notification = { event: NoticeEvent; entry: StatusProblem } | { event: "test" };

export type NotifyHookOptions = { folder: string; timeoutMs: number; hostName: string };

/** The sentence must fit into one header line of a mail. */
const TEXT_BYTES_MAX = 900;
const OUTPUT_SHOWN_MAX = 300;

export class NotifyHook {
  readonly path: string;
  readonly #log: Pick<Log, "info" | "error">;
  readonly #options: NotifyHookOptions;

  constructor(log: Pick<Log, "info" | "error">, options: NotifyHookOptions) {
    this.path = join(options.folder, "notify");
    this.#log = log;
    this.#options = options;
  }

  exists(): Promise<boolean> {
    return hookExists(this.path);
  }

  /** Returns why the hook has failed; undefined if it has succeeded. */
  async run(notification: Notification, signal?: AbortSignal): Promise<string | undefined> {
    const { hostName, timeoutMs } = this.#options;
    const text = shortened(printable(sentenceOf(notification, hostName)));
    const remedy = notification.event === "appeared" ? (notification.entry.remedy ?? "") : "";
    const facts = { hook: "notify", ...notification, text, hostName, at: new Date().toISOString() };
    const env = { SOJOURN_EVENT: notification.event, SOJOURN_TEXT: text, SOJOURN_REMEDY: printable(remedy) };
    const { reason, output } = await runHook(this.path, facts, {
      timeoutMs,
      env,
      signal,
      closesDescriptors: true,
    });
    if (reason === undefined) {
      this.#log.info("hook done", { hook: "notify", text, output });
      return undefined;
    }
    this.#log.error("hook failed", { hook: "notify", text, output, path: this.path, reason });
    return output === "" ? reason : `${reason}: ${printable(output.slice(-OUTPUT_SHOWN_MAX))}`;
  }
}

function sentenceOf(notification: Notification, hostName: string): string {
  if (notification.event === "test") return `Test: ${hostName} can tell you of problems`;
  const { says, isUrgent } = notification.entry;
  if (notification.event === "ended") return `Ended: ${says}`;
  return `${isUrgent ? "Urgent" : "Notice"}: ${says}`;
}

function shortened(text: string): string {
  const { read } = new TextEncoder().encodeInto(text, new Uint8Array(TEXT_BYTES_MAX));
  return read < text.length ? `${text.slice(0, read)}…` : text;
}
