/**
 * An operator who has not read the manual. He types `status` and `show`, and then only what Sojourn prints, until the VM
 * runs, is replicated and is backed up.
 */

import type { Output } from "../../harness/terminal.ts";
import { pause } from "../../harness/waiting.ts";
import { Fault } from "./fault.ts";
import { type Remedy, remediesIn } from "./remedies.ts";
import { command, lineOf, optionOf, type Step } from "./steps.ts";

/** The follower's view of a cluster. The follower reads each field anew, because a command may change it. */
export type Desk = {
  /** The VM's name. */
  readonly name: string;
  /** The hosts that are up, in the order in which they are asked. */
  readonly hosts: readonly string[];
  /** The folder of the nightly backup. It stands for FOLDER in a remedy. */
  readonly backupFolder: string;
  /** Other programs whose printed commands are typed too, such as `virsh`. */
  readonly programs?: readonly string[];
  /** How long the hosts may print no remedy that has not been tried. */
  readonly patienceMs?: number;
  type(step: Step): Promise<Pick<Output, "code" | "text">>;
  /** Returns the host on which the guest really runs. */
  runsOn(): Promise<string | undefined> | string | undefined;
  isReplicated(): Promise<boolean>;
};

type Goal = {
  /** Completes "web …" while the goal is not reached. */
  lack: string;
  isReached(): Promise<boolean>;
  /** The commands in `status` and `show` that are about this goal. The others are about other problems. */
  verbs: readonly string[];
};

/** A lost lease is noticed after 12 s, and a failed recovery point is tried again after 15 s. */
const PATIENCE_MS = 45_000;
const POLL_MS = { first: 100, max: 2000 };
/** Most remedies in a row of which each is refused, and names the next. */
const CHAIN_MAX = 5;
/** These options end a reminder or a protection, or make a second VM. They reach no goal. */
const EVASIONS = ["--mute", "--acknowledge", "--forget", "--help", "--as", "--dry-run"];
/** These commands change nothing unless they have options. */
const READING = ["members", "hosts", "list", "show", "points", "replicas", "history", "status", "recover"];

export function isReading({ words }: Step): boolean {
  return (
    words[0] === "sojourn" && READING.includes(words[1]!) && !words.some((word) => word.startsWith("--"))
  );
}

/** Throws a fault of the kind `dead-end`, with what the hosts have printed. A host that is alone needs no replica. */
export async function followRemedies(desk: Desk): Promise<void> {
  const follower = new Follower(desk);
  await follower.reach({
    lack: "does not run",
    isReached: async () => (await desk.runsOn()) !== undefined,
    verbs: ["start", "undrain", "recover", "restore"],
  });
  await follower.reach({
    lack: "is not replicated",
    isReached: async () => desk.hosts.length < 2 || desk.isReplicated(),
    verbs: ["protect", "resize", "destroy", "set"],
  });
  const host = await desk.runsOn();
  if (host === undefined) throw new Fault("dead-end", `the remedies for a replica have ended ${desk.name}`);
  await follower.carryOut(command(host, `backup ${desk.name} --to ${desk.backupFolder}`));
}

/** For a VM whose migration has lost a host: the way out may have to end that migration, or revoke the host. */
export async function followUntilRunning(desk: Omit<Desk, "isReplicated">): Promise<void> {
  await new Follower(desk).reach({
    lack: "does not run with all its blocks",
    isReached: async () => (await desk.runsOn()) !== undefined,
    verbs: ["start", "recover", "restore", "cancel", "revoke", "destroy"],
  });
}

class Follower {
  readonly #desk: Omit<Desk, "isReplicated">;
  /** The commands and their output since the last look at the hosts began. */
  #screen: string[] = [];

  constructor(desk: Omit<Desk, "isReplicated">) {
    this.#desk = desk;
  }

  /** Types each remedy once: one that has worked and is printed again leads in a circle. */
  async reach({ lack, isReached, verbs }: Goal): Promise<void> {
    const { patienceMs = PATIENCE_MS } = this.#desk;
    const tried = new Set<string>();
    const isWanted = ({ host, words }: Step): boolean =>
      (words[0] !== "sojourn" || verbs.includes(words[1]!)) && !tried.has(effectOf({ host, words }));
    let [sinceMs, waitMs] = [performance.now(), POLL_MS.first];
    while (!(await isReached())) {
      this.#screen = [];
      const { hosts, name } = this.#desk;
      const looks = ["status", `show ${name}`].flatMap((args) => hosts.map((host) => command(host, args)));
      const remedy = await this.#firstOf(looks, isWanted, new Set());
      if (remedy === undefined) {
        if (performance.now() - sinceMs > patienceMs)
          throw this.#deadEnd(`${name} ${lack}, and no host prints a remedy that has not been tried`);
        await pause(waitMs);
        waitMs = Math.min(2 * waitMs, POLL_MS.max);
        continue;
      }
      const worked = effectOf(await this.carryOut(remedy));
      if (tried.has(worked)) throw this.#deadEnd(`${name} ${lack}, and the remedies lead in a circle`);
      tried.add(worked);
      [sinceMs, waitMs] = [performance.now(), POLL_MS.first];
    }
  }

  /**
   * Types a command. If it is refused, follows the refusal's remedy, and types the command again unless that remedy was
   * another form of it. Returns the form that has worked. `chain`: the refused commands that have led here.
   */
  async carryOut(step: Step, chain: readonly string[] = []): Promise<Step> {
    const tried = [...chain, lineOf(step)];
    for (;;) {
      const { code, remedies } = await this.#type(step);
      if (code === 0) return step;
      const remedy = await this.#firstOf(remedies, (each) => !tried.includes(lineOf(each)), new Set());
      if (remedy === undefined || tried.length > CHAIN_MAX)
        throw this.#deadEnd(`"${lineOf(step)}" is refused, and no remedy leads on`);
      const worked = await this.carryOut(remedy, tried);
      if (isSamePurpose(step, remedy)) return worked;
      tried.push(lineOf(remedy));
    }
  }

  /** Returns the first wanted command that changes something. Types those that only read, and searches their output. */
  async #firstOf(
    steps: readonly Step[],
    isWanted: (step: Step) => boolean,
    seen: Set<string>,
  ): Promise<Step | undefined> {
    for (const step of steps) {
      if (seen.has(lineOf(step))) continue;
      seen.add(lineOf(step));
      if (!isReading(step)) {
        if (isWanted(step)) return step;
        continue;
      }
      const found = await this.#firstOf((await this.#type(step)).remedies, isWanted, seen);
      if (found !== undefined) return found;
    }
    return undefined;
  }

  async #type(step: Step): Promise<{ code: number; remedies: Step[] }> {
    const { code, text } = await this.#desk.type(step);
    this.#screen.push(`${lineOf(step)}\n${text.trimEnd()}`);
    const { name, programs = [] } = this.#desk;
    const owner = await this.#desk.runsOn();
    const printed = remediesIn(text, {
      host: step.host,
      name,
      programs,
      ...(owner !== undefined && { owner }),
      ...(code !== 0 && !isReading(step) && { typed: step.words }),
    });
    return { code, remedies: printed.flatMap((remedy) => this.#completed(remedy, step) ?? []) };
  }

  /** Fills in the placeholders of a remedy that `cause` has printed. Returns undefined if it cannot be typed. */
  #completed({ host, words: printed }: Remedy, cause: Step): Step | undefined {
    const { hosts, backupFolder } = this.#desk;
    // If a backup's folder is refused, FOLDER means another one.
    const refusedFolder = printed[1] === "backup" ? optionOf(cause, "--to") : undefined;
    const values: Record<string, string | undefined> = {
      HOST: hosts.find((other) => other !== host),
      FOLDER: refusedFolder === undefined ? backupFolder : `${refusedFolder}.new`,
      TEXT: "lost",
    };
    const words = printed.map((word) => values[word] ?? word);
    const isOpen = words.some((word) => /^[A-Z]{2,}$/.test(word) || EVASIONS.includes(word));
    if (isOpen || !hosts.includes(host)) return undefined;
    // On a terminal, `restore` asks, and the operator agrees.
    return { host, words: words[1] === "restore" && !words.includes("--yes") ? [...words, "--yes"] : words };
  }

  #deadEnd(what: string): Fault {
    return new Fault("dead-end", `${what}:\n${this.#screen.join("\n").replace(/^/gm, "  | ")}`);
  }
}

/** Several hosts may print one remedy for the VM. Only a purge is about the host on which it is typed. */
function effectOf(step: Step): string {
  return step.words.includes("--purge") ? lineOf(step) : step.words.join(" ");
}

/** Whether the remedy takes the place of the refused command. Otherwise it only removes an obstacle. */
function isSamePurpose(refused: Step, remedy: Step): boolean {
  const verbs = [refused.words[1]!, remedy.words[1]!];
  return verbs[0] === verbs[1] || verbs.every((verb) => ["start", "recover", "restore"].includes(verb));
}
