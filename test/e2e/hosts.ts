/**
 * Runs daemons as a user does. Has functions to run the executable, to check its exit codes, and to look into a
 * host's data folder.
 */

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { expect } from "vitest";
import type { ApiErrorBody, DomainDetail, VerifyReport } from "../../node/contract/api.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { sharedTerminal } from "../../testnet/harness/executable.ts";
import { guestIsFilled } from "../../testnet/harness/guest.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import type { Outcome } from "../node/cli/run-sojourn.ts";

export const VBD_BYTES = 32 * 2 ** 20;
export const FILL_BYTES = 8 * 2 ** 20;
/** At the workload's own rates, each guest takes a twelfth of a core for as long as its test waits. */
const CALM_RATES = { opsPerSecond: 40, memoryPagesPerSecond: 20 };

/** May run the command in a process that is used again. Tests of signals, of input and of the process itself use `runSojourn`. */
export async function sojourn(host: ClusterHost, ...args: string[]): Promise<Outcome> {
  const { code, stdout, stderr } = await sharedTerminal().type({ args, address: host.socketPath });
  return { code, stdout, stderr };
}

/** A command prints such a line every 30 s. */
const PROGRESS = /^(?:checking|(?:check|restore|export) of) \S+: .*\n/gm;

/** Runs a command, which must succeed and print only its progress on stderr. Returns the JSON that it prints. */
export async function sojournJson<T>(host: ClusterHost, ...args: string[]): Promise<T> {
  const { code, stdout, stderr } = await sojourn(host, ...args, "--json");
  expect({ code, stderr: stderr.replace(PROGRESS, "") }, args.join(" ")).toEqual({ code: 0, stderr: "" });
  return JSON.parse(stdout) as T;
}

/** Runs a command, which must fail with `code` and exit code 1, both with and without --json. */
export async function refusal(
  host: ClusterHost,
  args: readonly string[],
  code: string,
): Promise<ApiErrorBody> {
  const { code: exitCode, stdout, stderr } = await sojourn(host, ...args, "--json");
  expect({ exitCode, stdout }, stderr).toEqual({ exitCode: 1, stdout: "" });
  const { error } = JSON.parse(stderr.trim().split("\n").at(-1)!) as { error: ApiErrorBody };
  expect(error.code, error.message).toBe(code);
  expect(error.message.length).toBeGreaterThan(10);
  return error;
}

/** Creates a small domain. Waits until its guest has filled its disk. */
export async function createDomain(
  host: ClusterHost,
  name: string,
  { fillBytes = FILL_BYTES, vbdBytes = VBD_BYTES, workload = "web", isBusy = false, path = "" } = {},
): Promise<DomainDetail> {
  const rates = workload === "web" && !isBusy ? CALM_RATES : {};
  await host.call("create", {
    name,
    hypervisor: "wasm",
    memoryBytes: 8 * 2 ** 20,
    vbds: [path === "" ? { name: "root", sizeBytes: vbdBytes } : { name: "root", path }],
    config: JSON.stringify({ workload, fillBytes, touchedMemoryBytes: 2 ** 20, ...rates }),
  });
  await guestIsFilled(host, { domain: name, onFigures: () => undefined });
  return host.call("show", { domain: name });
}

/** Checks that the guest runs on this host, and that it can read back everything that it wrote. */
export async function expectUnharmed(host: ClusterHost, domain: string): Promise<VerifyReport> {
  const { state, hostName } = await host.call("show", { domain });
  expect({ state, hostName }).toEqual({ state: "running", hostName: host.name });
  const report = await host.call("verify", { domain });
  expect(report).toMatchObject({ ok: true, errors: 0 });
  expect(report.blocksChecked).toBeGreaterThan(0);
  return report;
}

/** Sends a recovery point to each replica now. Tries again, as the schedule would, if the VM is busy or the point fails. */
export async function sendPoints(owner: ClusterHost, domain: string): Promise<void> {
  await expect.poll(() => owner.call("send-points", { domain })).toEqual({});
}

/** Gives each host a notify hook. Returns a function that lists the messages so far: teller, event, code and host. */
export async function installNotify(hosts: readonly ClusterHost[]): Promise<() => Promise<string[]>> {
  const path = join(hosts[0]!.dataDir, "..", "told");
  await writeFile(path, "");
  for (const { dataDir } of hosts) {
    await mkdir(join(dataDir, "hooks"), { recursive: true });
    await writeFile(join(dataDir, "hooks", "notify"), `#!/bin/sh\ncat >> ${path}\n`, { mode: 0o755 });
  }
  return async () =>
    (await readFile(path, "utf8"))
      .split("\n")
      .slice(0, -1)
      .map((line) => {
        const { hostName, event, entry } = JSON.parse(line);
        return [hostName, event, entry?.code, entry?.host].filter(Boolean).join(" ");
      });
}

/** Kills the daemon, the fencing process and the guests at once, like a power failure. */
export async function losePower(host: ClusterHost): Promise<void> {
  await host.kill9();
  for (const pid of processesOf(host.dataDir)) killQuietly(pid);
  await removeFuse(fencingFolder(host.dataDir));
}

/** Returns the path of the domain's first disk on the host. */
export async function vbdPath(host: ClusterHost, domain: string): Promise<string> {
  const { vbdFiles } = await host.call("show", { domain });
  return vbdFiles![0]!.path;
}

export function sha256(path: string): string {
  return createHash("sha256").update(readFileSync(path)).digest("hex");
}
