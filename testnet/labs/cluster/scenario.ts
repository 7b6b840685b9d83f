/**
 * `npm run testnet -- cluster --hosts 20`: runs a real cluster on loopback. The hosts join by invitation and then do
 * nothing. Then one is killed, one is stopped (SIGSTOP), and one is down while domains change. The output shows how
 * long the others took to notice, beside the limit for each time; `--slack` raises the limits of time on a busy machine. The
 * daemons are the built package, as users install it: daemons run from the sources would also need memory for the
 * compiler.
 */

import { parseArgs } from "node:util";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { buildPackage, sojournJson } from "../../harness/executable.ts";
import { median } from "../../harness/figures/statistics.ts";
import { pause } from "../../harness/waiting.ts";
import { Observers } from "./observers.ts";
import { atRest, type Rest } from "./resources.ts";

type Options = { hosts: number; slack: number; changes: number; rest: number; json: boolean };
type Check = { name: string; value: number; unit: string; limit: number; detail: string; ok: boolean };

const KNOW_ALL_MS = 5_000;
const DEAD_MS = 10_000;
const BACK_MS = 5_000;
const EXCHANGE_MS = 30_000;
const PLAN_MS = 300;
const PLAN_RUNS = 5;
const CPU_PERCENT_MAX = 1;
const RSS_MIB_MAX = 150;
/** The cluster counts as quiet when no daemon has reported a change for this long. */
const QUIET_SECONDS = 30;
const QUIET_TIMEOUT_MS = 300_000;
/**
 * If a time exceeds its limit, the check has failed. The scenario still waits up to this many times the limit, so
 * that it can report the real time.
 */
const PATIENCE = 6;

export const LAB = {
  options: "[--hosts 20] [--slack 1] [--rest 60] [--changes 40] [--json]",
  run: runClusterScenario,
};

async function runClusterScenario(args: readonly string[]): Promise<void> {
  const options = optionsOf(args);
  const names = Array.from({ length: options.hosts }, (_, index) => `h${String(index + 1).padStart(2, "0")}`);
  const say = (text: string): void => {
    if (!options.json) process.stdout.write(`${text}\n`);
  };
  say(`building, and starting ${names.length} hosts`);
  await buildPackage();
  const cluster = await Cluster.launch({ names, build: "built", startTimeoutMs: 300_000 });
  const scenario = new Scenario(cluster, options, say);
  try {
    await scenario.run();
  } finally {
    await scenario.stop();
    await cluster.stop();
  }
  if (options.json)
    process.stdout.write(
      `${JSON.stringify({ options: { ...options, quiet: QUIET_SECONDS }, checks: scenario.checks }, null, 2)}\n`,
    );
  if (scenario.checks.some(({ ok }) => !ok)) process.exitCode = 1;
}

class Scenario {
  readonly checks: Check[] = [];
  readonly #cluster: Cluster;
  readonly #options: Options;
  readonly #say: (text: string) => void;
  readonly #observers: Observers;

  constructor(cluster: Cluster, options: Options, say: (text: string) => void) {
    this.#cluster = cluster;
    this.#options = options;
    this.#say = say;
    this.#observers = new Observers(cluster.hosts);
  }

  async run(): Promise<void> {
    await this.#acquaint();
    await this.#rest();
    const [, killed, stopped, away] = this.#cluster.hosts as readonly [ClusterHost, ...ClusterHost[]];
    await this.#kill(killed!);
    await this.#freeze(stopped!);
    await this.#changesMissed(away!);
    await this.#plan();
  }

  async stop(): Promise<void> {
    await this.#observers.stop();
  }

  /**
   * Measures how long the daemons take to know each other. The time starts with the last daemon's first answer,
   * because before that they could not know all hosts.
   */
  async #acquaint(): Promise<void> {
    const sinceMs = performance.now();
    const { hosts } = this.#cluster;
    await Promise.all(hosts.map((host) => this.#observers.observe(host)));
    const names = hosts.map(({ name }) => name);
    await this.#measure("all know all after the last daemon is up", KNOW_ALL_MS, names, "alive", sinceMs);
  }

  /**
   * Waits until no daemon has reported a change for a while, so that the measurement does not include work from the
   * start.
   */
  async #rest(): Promise<void> {
    this.#say(
      `waiting until nothing has changed for ${QUIET_SECONDS} s, then ${this.#options.rest} s of rest`,
    );
    await this.#observers.quiet(QUIET_SECONDS * 1000, QUIET_TIMEOUT_MS);
    const pids = this.#cluster.hosts.map((host) => host.pids());
    const costs = await atRest(pids.flat(), this.#options.rest);
    let next = 0;
    const daemons = pids.map((each) => each.map(() => costs[next++]!));
    const cpu = figures("CPU", daemons, "cpuPercent");
    this.#check(
      "CPU of a daemon at rest, the worst",
      worst(daemons, "cpuPercent"),
      "%",
      CPU_PERCENT_MAX,
      cpu,
    );
    // RSS counts a page in full for each process that uses it, also if several processes share the page. So show PSS,
    // too, which divides shared pages among their processes.
    const memory = `${figures("RSS", daemons, "rssMiB")}; ${figures("PSS", daemons, "pssMiB")}`;
    this.#check("RSS of a daemon at rest, the worst", worst(daemons, "rssMiB"), "MiB", RSS_MIB_MAX, memory);
  }

  async #kill(victim: ClusterHost): Promise<void> {
    await this.#observers.forget(victim);
    const sinceMs = performance.now();
    await victim.kill9();
    await this.#measure(`dead everywhere after SIGKILL`, DEAD_MS, [victim.name], "dead", sinceMs);
    await victim.start();
    const upMs = performance.now();
    await this.#observers.observe(victim);
    await this.#measure("alive everywhere after its restart", BACK_MS, [victim.name], "alive", upMs);
  }

  async #freeze(victim: ClusterHost): Promise<void> {
    await this.#observers.forget(victim);
    const pids = victim.pids();
    const sinceMs = performance.now();
    for (const pid of pids) process.kill(pid, "SIGSTOP");
    try {
      await this.#measure("dead everywhere after SIGSTOP", DEAD_MS, [victim.name], "dead", sinceMs);
    } finally {
      for (const pid of pids) process.kill(pid, "SIGCONT");
    }
    const onMs = performance.now();
    await this.#observers.observe(victim);
    // The lost host itself looks for the others as soon as it runs again. So this takes less than the 30 s after
    // which the others look for a lost host.
    await this.#measure("alive everywhere after SIGCONT", BACK_MS, [victim.name], "alive", onMs);
  }

  async #changesMissed(away: ClusterHost): Promise<void> {
    const [owner] = this.#cluster.hosts as readonly [ClusterHost];
    const make = (name: string) =>
      owner.call("create", {
        name,
        hypervisor: "wasm",
        memoryBytes: 4 << 20,
        config: "{}",
        vbds: [{ name: "root", sizeBytes: 1 << 20 }],
      });
    await make("kept");
    await make("destroyed");
    await this.#observers.forget(away);
    await away.stop();
    for (let change = 0; change < this.#options.changes; change++) {
      await owner.call(change % 2 === 0 ? "stop" : "start", { domain: "kept" });
    }
    await owner.call("destroy", { domain: "destroyed" });
    await make("new");
    await away.start();
    const upMs = performance.now();
    const limitMs = EXCHANGE_MS * this.#options.slack;
    let differing = await this.#differing(away, owner);
    while (differing.length > 0 && performance.now() - upMs <= PATIENCE * limitMs) {
      await pause(50);
      differing = await this.#differing(away, owner);
    }
    const right = performance.now() - upMs;
    const changes = `${this.#options.changes} starts and stops, one VM destroyed, one new, while it was away`;
    const detail = [changes, ...differing].join("; ");
    this.#check("right about all VMs after its return", right, "ms", EXCHANGE_MS, detail);
    const { hosts } = this.#cluster;
    const answers = await Promise.all(hosts.map((host) => this.#differing(host, owner)));
    const different = answers.filter(({ length }) => length > 0);
    const why = [`of ${answers.length}`, ...different.flat()].join("; ");
    this.#check("hosts that answer differently", different.length, "", 0, why);
  }

  /** Times `sojourn plan` for a domain that `#changesMissed` has created. */
  async #plan(): Promise<void> {
    const words = ["plan", "new", "--address", this.#cluster.hosts[0]!.socketPath];
    const times: number[] = [];
    for (let run = 0; run < PLAN_RUNS; run++) {
      const sinceMs = performance.now();
      await sojournJson(words, { build: "built" });
      times.push(performance.now() - sinceMs);
    }
    const detail = `the first of ${PLAN_RUNS}: ${Math.round(times[0]!)}`;
    this.#check("`plan` from the shell, the median", median(times), "ms", PLAN_MS, detail);
  }

  /** Returns the domains about which `host` says something else than `owner`, the host that has them all. */
  async #differing(host: ClusterHost, owner: ClusterHost): Promise<string[]> {
    const [theirs, right] = await Promise.all([this.#placements(host), this.#placements(owner)]);
    const not = (rows: string[], others: string[]): string[] => rows.filter((row) => !others.includes(row));
    return [
      ...not(theirs, right).map((row) => `${host.name} says ${row}`),
      ...not(right, theirs).map((row) => `${owner.name} says ${row}`),
    ];
  }

  async #placements(host: ClusterHost): Promise<string[]> {
    const rows = await host.call("list", {});
    return rows.map((row) => `${row.name} ${row.id} ${row.host} ${row.generation} ${row.state}`);
  }

  async #measure(
    name: string,
    limitMs: number,
    observed: readonly string[],
    state: "alive" | "dead",
    sinceMs = performance.now(),
  ): Promise<void> {
    const timeoutMs = PATIENCE * limitMs * this.#options.slack;
    const times = await this.#observers.all(observed, state, { sinceMs, timeoutMs });
    const detail = `first ${Math.round(times[0] ?? 0)}, median ${Math.round(median(times))}, of ${times.length}`;
    this.#check(name, times.at(-1) ?? 0, "ms", limitMs, detail);
  }

  #check(name: string, value: number, unit: string, bare: number, detail: string): void {
    // A busy machine takes longer, and needs more processor time for the same work, because others use its caches.
    const limit = unit === "ms" || unit === "%" ? bare * this.#options.slack : bare;
    const ok = value <= limit;
    this.checks.push({ name, value, unit, limit, detail, ok });
    const rounded = unit === "ms" || unit === "" ? Math.round(value) : value.toFixed(2);
    this.#say(`${ok ? "ok  " : "FAIL"}  ${name}: ${rounded} ${unit} (limit ${limit} ${unit}; ${detail})`);
  }
}

/** What each process of each daemon uses at rest, such as memory and CPU time. */
type Daemons = readonly (readonly Rest[])[];

function worst(daemons: Daemons, of: keyof Rest): number {
  return Math.max(...sums(daemons, of));
}

function sums(daemons: Daemons, of: keyof Rest): number[] {
  return daemons.map((processes) => processes.reduce((sum, process) => sum + process[of], 0));
}

/** Formats the median and the worst value, for whole daemons and for each of their processes. */
function figures(what: string, daemons: Daemons, of: keyof Rest): string {
  const both = (name: string, values: readonly number[]): string =>
    `${name} ${median(values).toFixed(2)}, worst ${Math.max(...values).toFixed(2)}`;
  const each = ["control", "data"].map((name, index) =>
    both(
      name,
      daemons.map((processes) => processes[index]?.[of] ?? 0),
    ),
  );
  return [`${what}: ${both("median", sums(daemons, of))}`, ...each].join("; ");
}

function optionsOf(args: readonly string[]): Options {
  const { values } = parseArgs({
    args: [...args],
    options: {
      hosts: { type: "string", default: "20" },
      /** All time limits are multiplied by this number. Raise it if the machine has other work. */
      slack: { type: "string", default: "1" },
      changes: { type: "string", default: "40" },
      /** For how many seconds the resources of the resting cluster are measured. */
      rest: { type: "string", default: "60" },
      json: { type: "boolean", default: false },
    },
  });
  const number = (name: "hosts" | "slack" | "changes" | "rest", min: number): number => {
    const value = Number(values[name]);
    if (Number.isFinite(value) && value >= min) return value;
    throw new Error(`--${name} must be a number from ${min}`);
  };
  return {
    hosts: number("hosts", 4),
    slack: number("slack", 1),
    changes: number("changes", 0),
    rest: number("rest", 1),
    json: values.json,
  };
}
