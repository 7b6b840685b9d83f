/** A machine in the guest's home LAN. It pings the guest, keeps a TCP connection to it, and notes each answer's time. */

import { type ChildProcess, spawn } from "node:child_process";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { median } from "../../harness/figures/statistics.ts";
import { until } from "../../harness/waiting.ts";
import { GUEST } from "./guest.ts";

export const ASK_EVERY_MS = 20;
/** This many answers must have come after a migration, before its silence is measured. */
const ANSWERS_AFTER = 25;

/** The longest times without an answer, and the round trip afterwards. */
export type Silences = { pingMs: number; tcpMs: number; roundTripMs: number };

type Answer = { atMs: number; roundTripMs: number };
type Asker = { process: ChildProcess; answers: Answer[]; complaint: string };

export class Client {
  readonly #ping: Asker;
  readonly #tcp: Asker;

  /** `within`: the words that make a command line run on the machine. */
  constructor(within: readonly string[]) {
    const echo = [
      join(import.meta.dirname, "echo-client.ts"),
      GUEST.address,
      `${GUEST.echoPort}`,
      `${ASK_EVERY_MS}`,
    ];
    this.#ping = startAsker([...within, "ping", "-D", "-n", "-i", `${ASK_EVERY_MS / 1000}`, GUEST.address]);
    this.#tcp = startAsker([...within, process.execPath, ...echo]);
  }

  /** Waits until answers flow again, and returns the silences since `sinceMs`. Throws if the connection has ended. */
  async silences(sinceMs: number): Promise<Silences> {
    const nowMs = Date.now();
    const fresh = ({ answers }: Asker): Answer[] => answers.filter(({ atMs }) => atMs > nowMs);
    await until("the guest answers the client", () => {
      const ended = [this.#tcp, this.#ping].find(({ process }) => process.exitCode !== null);
      if (ended !== undefined) throw new Error(`the client's connection has ended: ${ended.complaint}`);
      return [this.#ping, this.#tcp].every((asker) => fresh(asker).length >= ANSWERS_AFTER) || undefined;
    });
    return {
      pingMs: longestGap(this.#ping.answers, sinceMs),
      tcpMs: longestGap(this.#tcp.answers, sinceMs),
      roundTripMs: median(fresh(this.#ping).map(({ roundTripMs }) => roundTripMs)),
    };
  }

  stop(): void {
    for (const { process } of [this.#ping, this.#tcp]) process.kill();
  }
}

function startAsker([command = "", ...args]: readonly string[]): Asker {
  const child = spawn(command, args, { stdio: ["ignore", "pipe", "pipe"] });
  const asker: Asker = { process: child, answers: [], complaint: "" };
  child.stderr.on("data", (text) => {
    asker.complaint += text;
  });
  createInterface(child.stdout).on("line", (line) => {
    const [, seconds, roundTripMs] = /^\[([\d.]+)\] (?:\d+$|.* time=([\d.]+) ms$)/.exec(line) ?? [];
    if (seconds !== undefined)
      asker.answers.push({ atMs: Number(seconds) * 1000, roundTripMs: Number(roundTripMs) });
  });
  return asker;
}

function longestGap(answers: readonly Answer[], sinceMs: number): number {
  return answers.reduce(
    (longest, { atMs }, index) =>
      atMs > sinceMs && index > 0 ? Math.max(longest, atMs - answers[index - 1]!.atMs) : longest,
    0,
  );
}
