/** Tests each meter of CPU time and memory in `testnet/` with a load of known size. Published figures rest on them. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { describe, expect, onTestFinished, test } from "vitest";
import { OthersMeter, ProcessMeter } from "../../testnet/bench/process-meter.ts";
import { childrenOf, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { atRest, costOf, peakBytesOf } from "../../testnet/labs/cluster/resources.ts";

const LOAD = join(import.meta.dirname, "known-load.ts");
/** What the load may use beside an order: it reads the order, and starts a thread or a process. */
const OVERHEAD_SECONDS = 0.25;
/** The kernel rounds user time and system time down to hundredths, for each process and thread. */
const ROUNDING_SECONDS = 0.05;

type Load = { pid: number; order(text: string): Promise<void>; end(): Promise<void> };

/** Starts the load and waits until it takes orders. With `parent`, it is the child of a shell with this argument. */
async function startLoad(parent?: string): Promise<Load> {
  const [command = "", ...args] = [
    ...(parent === undefined ? [] : ["sh", "-c", '"$@"; exit', parent]),
    process.execPath,
    LOAD,
  ];
  const child = spawn(command, args, { stdio: ["pipe", "pipe", "inherit"] });
  const exited = once(child, "exit");
  const lines = createInterface({ input: child.stdout });
  const load: Load = {
    pid: child.pid!,
    async order(text) {
      child.stdin.write(`${text}\n`);
      await once(lines, "line");
    },
    async end() {
      child.stdin.end();
      await exited;
    },
  };
  onTestFinished(load.end);
  await load.order("burn 0.3");
  return load;
}

function expectSeconds(measured: number, known: number): void {
  expect(measured).toBeGreaterThan(known - ROUNDING_SECONDS);
  expect(measured).toBeLessThan(known + OVERHEAD_SECONDS);
}

describe("ProcessMeter", () => {
  test("counts a child that has no folder in its arguments, as a data process has none", async () => {
    const folder = `/tmp/sojourn-meter-${process.pid}`;
    const load = await startLoad(join(folder, "alpha"));
    expect(processesOf(folder)).toEqual([load.pid]);
    const meter = new ProcessMeter(() => processesOf(folder));
    await load.order("burn 0.6");
    expectSeconds(meter.end(), 0.6);
  });

  test("fails if it finds no process", () => {
    expect(() => new ProcessMeter(() => []).end()).toThrow("no process");
    expect(new ProcessMeter(() => []).end({ mayBeNone: true })).toBe(0);
  });

  test("leaves out a vCPU thread, also after its end", async () => {
    const load = await startLoad();
    const meter = new ProcessMeter(() => [load.pid]);
    await load.order("vcpu 0.8");
    await load.order("burn 0.3");
    expectSeconds(meter.end(), 0.3);
  });

  test("finds the busiest thread of the chosen processes, which is never a vCPU", async () => {
    const [one, other] = await Promise.all([startLoad(), startLoad()]);
    const meter = new ProcessMeter(() => [one.pid, other.pid]);
    await Promise.all([one.order("vcpu 0.5"), other.order("burn 0.5")]);
    await one.order("burn 0.1");
    meter.end();
    expectSeconds(
      meter.busiestSeconds((pid) => pid === one.pid),
      0.1,
    );
    expectSeconds(
      meter.busiestSeconds(() => true),
      0.5,
    );
  });

  test("counts children that start and end during the measurement, each once", async () => {
    const load = await startLoad();
    const meter = new ProcessMeter(() => [load.pid]);
    await load.order("child 0.4");
    await load.order("child 0.4");
    expectSeconds(meter.end(), 0.8);
  });

  test("of a child that began before the measurement and ends in it, counts only the part since then", async () => {
    const load = await startLoad();
    const done = load.order("child 1");
    const spent = await until("the child has done a part of its work", () => {
      const [child] = childrenOf(load.pid);
      return child !== undefined && costOf(child).cpuSeconds >= 0.4 ? child : undefined;
    }).then((child) => {
      process.kill(child, "SIGSTOP");
      return { child, seconds: costOf(child).cpuSeconds };
    });
    const meter = new ProcessMeter(() => [load.pid]);
    process.kill(spent.child, "SIGCONT");
    await done;
    expectSeconds(meter.end(), 1 - spent.seconds);
  });

  test("keeps the time of a process that ends together with its parent", async () => {
    const load = await startLoad("parent");
    let samples = 0;
    const meter = new ProcessMeter(() => {
      samples++;
      return [load.pid];
    });
    await load.order("burn 0.5");
    const before = samples;
    // The meter asks for its processes only after a process has started.
    await once(spawn("true"), "exit");
    await until("the next sample", () => samples > before || undefined);
    await load.end();
    expectSeconds(meter.end(), 0.5);
  });
});

test("OthersMeter counts a load of another process, and not that of the named ones", async () => {
  const load = await startLoad();
  const startMs = performance.now();
  const [stranger, named] = [new OthersMeter([]), new OthersMeter([load.pid])];
  await load.order("burn 1");
  // Other work on the machine is in both figures, so only their difference is known.
  const [withLoad, without] = [stranger.cores(), named.cores()];
  const seconds = (performance.now() - startMs) / 1000;
  expect(withLoad * seconds).toBeGreaterThan(0.8);
  expect((withLoad - without) * seconds).toBeGreaterThan(0.8);
  expect((withLoad - without) * seconds).toBeLessThan(1 + OVERHEAD_SECONDS);
});

describe("the cost of a process", () => {
  test("costOf counts CPU time, that of programs which the process has run, and memory", async () => {
    const load = await startLoad();
    const before = costOf(load.pid);
    await load.order("burn 0.3");
    await load.order("child 0.4");
    const worked = costOf(load.pid);
    expectSeconds(worked.cpuSeconds - before.cpuSeconds, 0.7);
    await load.order("fill 128");
    const filled = costOf(load.pid);
    expect(peakBytesOf(load.pid) - worked.rssBytes).toBeGreaterThan(120 << 20);
    for (const kind of ["rssBytes", "pssBytes"] as const) {
      // The share of Node's own pages changes when other processes of Node start or end.
      const slackMiB = kind === "rssBytes" ? 8 : 40;
      expect(Math.abs((filled[kind] - worked[kind]) / 2 ** 20 - 128), kind).toBeLessThan(slackMiB);
    }
  });

  test("atRest gives each process's share of a core", async () => {
    const [busy, idle] = await Promise.all([startLoad(), startLoad()]);
    const startMs = performance.now();
    // The measurement lasts for a fixed time. Keep this thread from ending it before the load is done.
    const measured = atRest([busy.pid, idle.pid], 0.1);
    const before = costOf(busy.pid).cpuSeconds;
    const done = busy.order("burn 0.5");
    while (costOf(busy.pid).cpuSeconds < before + 0.48)
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
    const [ofBusy, ofIdle] = await measured;
    const seconds = (performance.now() - startMs) / 1000;
    await done;
    expectSeconds((ofBusy!.cpuPercent / 100) * seconds, 0.5);
    expectSeconds((ofIdle!.cpuPercent / 100) * seconds, 0);
  });
});
