/**
 * Hears from the hosts' QEMUs when a guest stops and runs, whoever moves it. So the pauses of Sojourn and of `virsh migrate` are
 * measured in the same way, and two guests that run at once are noticed even if that lasts a millisecond.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { createInterface } from "node:readline";
import type { LibvirtHosts } from "./libvirt-hosts.ts";

type Change = { host: string; runs: boolean; atMs: number };

const RUNS: Readonly<Record<string, boolean>> = { RESUME: true, STOP: false, SHUTDOWN: false };

export class RunWatch {
  readonly #hosts: LibvirtHosts;
  readonly #listeners = new Map<string, ChildProcess>();
  #changes: Change[] = [];

  constructor(hosts: LibvirtHosts) {
    this.#hosts = hosts;
  }

  /** Call this again whenever the host's libvirtd has been started anew. */
  listen(host: string): void {
    this.#listeners.get(host)?.kill();
    const [command = "", ...args] = this.#hosts.place(host).within;
    const listener = spawn(command, [...args, "virsh", "qemu-monitor-event", "--loop"], {
      stdio: ["ignore", "pipe", "ignore"],
    });
    this.#listeners.set(host, listener);
    createInterface({ input: listener.stdout }).on("line", (line) => {
      const [, event = "", seconds] = /^event (\S+) at ([\d.]+) /.exec(line) ?? [];
      const runs = RUNS[event];
      if (runs !== undefined) this.#changes.push({ host, runs, atMs: Number(seconds) * 1000 });
    });
  }

  /** Forgets what was heard. The guest runs on `host` now. */
  begin(host: string): void {
    this.#changes = [{ host, runs: true, atMs: Date.now() }];
  }

  /** True if the guest has been heard to run on `host` since `begin`. */
  runsOn(host: string): boolean {
    return this.#changes.some((change) => change.host === host && change.runs);
  }

  /** Since `begin`: the longest time in which no guest ran, and the longest in which two did. */
  look(): { pauseMs: number; twiceMs: number } {
    const running = new Set<string>();
    const longest = [0, 0, 0];
    let sinceMs = this.#changes[0]?.atMs ?? 0;
    const passed = (untilMs: number): void => {
      longest[running.size] = Math.max(longest[running.size]!, untilMs - sinceMs);
      sinceMs = untilMs;
    };
    for (const { host, runs, atMs } of this.#changes.toSorted((one, other) => one.atMs - other.atMs)) {
      if (runs === running.has(host)) continue;
      passed(atMs);
      if (runs) running.add(host);
      else running.delete(host);
    }
    passed(Date.now());
    return { pauseMs: longest[0]!, twiceMs: longest[2]! };
  }

  stop(): void {
    for (const listener of this.#listeners.values()) listener.kill();
  }
}
