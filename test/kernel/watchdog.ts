/** Tests the fuse with a real watchdog device: the kernel's `softdog`, which here only logs that it would reset the host. */

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { afterEach, expect, it } from "vitest";
import { type Answer, readSaved, SAVED_NAME, SOCKET_NAME } from "../../node/fencing/orders.ts";
import { connectUnix } from "../../node/system/connect-unix.ts";
import { uptimeMs } from "../../node/system/uptime.ts";
import { until } from "../../testnet/harness/waiting.ts";

let folder: string;
let fuse: ChildProcess;
let socket: Socket;

afterEach(async () => {
  await killFuse();
  execFileSync("rmmod", ["softdog"]);
});

const setting = (name: string): string =>
  readFileSync(`/sys/class/watchdog/watchdog0/${name}`, "latin1").trim();
const hasReset = (): boolean => String(execFileSync("dmesg")).includes("softdog: Triggered");
const sees = (what: string, holds: () => boolean): Promise<unknown> =>
  until(what, () => holds() || undefined);

async function start(...options: string[]): Promise<void> {
  execFileSync("insmod", [join(import.meta.dirname, "softdog.ko"), "soft_noboot=1", ...options]);
  execFileSync("dmesg", ["-c"]);
  folder = mkdtempSync(join(tmpdir(), "fuse-"));
  await startFuse();
}

async function startFuse(): Promise<void> {
  fuse = spawn(process.execPath, [join(import.meta.dirname, "fuse.js"), folder], { stdio: "inherit" });
  const connect = (): Promise<Socket | undefined> =>
    connectUnix(join(folder, SOCKET_NAME)).catch(() => undefined);
  socket = await until("the fencing process's socket", connect);
}

async function killFuse(): Promise<void> {
  socket.destroy();
  fuse.kill("SIGKILL");
  await once(fuse, "exit");
}

/** Tells the fuse of a guest with a long lease, which runs or is suspended. */
async function order({ isStill }: { isStill: boolean }): Promise<Answer> {
  const guest = { kind: "process", file: join(folder, "guest") };
  const wicks = { web: { guest, isStill, endAtMs: uptimeMs() + 600_000 } };
  socket.write(`${JSON.stringify({ number: 1, wicks, watchdog: "/dev/watchdog" })}\n`);
  const lines = createInterface({ input: socket });
  const [line] = await once(lines, "line");
  lines.close();
  return JSON.parse(line) as Answer;
}

it("the watchdog runs only while a guarded guest does, and resets the host if the fuse stands still", async () => {
  await start();
  expect(await order({ isStill: false })).not.toHaveProperty("watchdogProblem");
  expect([setting("state"), setting("timeout")]).toEqual(["active", "5"]);
  await order({ isStill: true });
  expect(setting("state")).toBe("inactive");
  await order({ isStill: false });
  const untilMs = uptimeMs() + 7_000;
  await sees("more than the timeout has passed", () => uptimeMs() > untilMs);
  expect(hasReset()).toBe(false);
  fuse.kill("SIGSTOP");
  await sees("the reset", hasReset);
  fuse.kill("SIGCONT");
  await order({ isStill: true });
});

it("the next fuse turns off the watchdog of a killed one whose guest has ended meanwhile", async () => {
  await start();
  await order({ isStill: false });
  await killFuse();
  expect(setting("state")).toBe("active");
  const saved = readSaved(folder);
  saved.order.wicks.web!.endAtMs = 0;
  writeFileSync(join(folder, SAVED_NAME), JSON.stringify(saved));
  await startFuse();
  expect(setting("state")).toBe("inactive");
});

it("a watchdog that cannot be turned off is never started", async () => {
  await start("nowayout=1");
  expect((await order({ isStill: false })).watchdogProblem).toContain("nowayout=0");
  expect(setting("state")).toBe("inactive");
});
