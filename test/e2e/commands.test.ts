/**
 * Tests commands that a user types on alpha for domains on other hosts. Each test continues from the state in which
 * the previous one ended.
 */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { appendFile, mkdir, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { isFolderLocked } from "../../node/archive/backup/folder-lock.ts";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { AuditEntry, HistoryRow, HopReport, Migration, Status } from "../../node/contract/api.ts";
import { ControlClient } from "../../node/contract/client.ts";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { environmentOf } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { EXECUTABLE } from "../node/cli/run-sojourn.ts";
import {
  createDomain,
  expectUnharmed,
  refusal,
  sendPoints,
  sha256,
  sojourn,
  sojournJson,
  vbdPath,
} from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], http: "127.0.0.1:0" });
  [alpha, beta, gamma] = ["alpha", "beta", "gamma"].map((name) => cluster.host(name)) as [
    ClusterHost,
    ClusterHost,
    ClusterHost,
  ];
  await createDomain(beta, "web");
  await seenOn(beta);
});
afterAll(() => cluster.stop());

/** Waits until alpha has heard that `web` is on this host and in this state. */
async function seenOn(host: ClusterHost, state = "running"): Promise<void> {
  await until(`alpha sees web ${state} on ${host.name}`, async () => {
    const rows = await alpha.call("list", {});
    return (
      rows.some((row) => row.name === "web" && row.hostName === host.name && row.state === state) || undefined
    );
  });
}

/** Returns the moves of `web` that this host's audit log contains. */
async function movesIn(host: ClusterHost): Promise<object[]> {
  const entries = (await host.call("audit", { domain: "web" })).filter(({ change }) => change === "migrate");
  return entries.map(({ from, result, caller: { name }, error }) => ({
    from,
    name,
    result,
    code: error?.code,
  }));
}

describe("when a user types a command for a domain on another host", () => {
  test("a command for a domain on another host is refused until that host allows it, and then carried out", async () => {
    const error = await refusal(alpha, ["migrate", "web", "gamma"], "COMMANDS_NOT_TAKEN");
    expect(error.remedy).toContain("`sojourn allow alpha` on beta");
    expect((await sojourn(beta, "allow", "alpha")).stdout).toContain(
      "alpha may start, stop, migrate, cancel",
    );
    const { code, stdout, stderr } = await sojourn(alpha, "migrate", "web", "gamma");
    expect(code, stderr).toBe(0);
    expect(stdout).toContain("web moved from beta to gamma: generation 2");
    expect(stderr).toMatch(/^web to gamma: /);
    await expectUnharmed(gamma, "web");
  });

  test("each migration is recorded once in the audit log of every host that took part", async () => {
    const refused = { result: "failed", code: "COMMANDS_NOT_TAKEN" };
    const moved = { result: "done" };
    expect(await movesIn(alpha)).toMatchObject([
      { ...refused, from: "local" },
      { ...moved, from: "local" },
    ]);
    expect(await movesIn(beta)).toMatchObject([
      { ...refused, from: "alpha", name: "alpha" },
      { ...moved, from: "alpha", name: "alpha" },
    ]);
    await until("gamma has recorded the arrival", async () =>
      (await movesIn(gamma)).length > 0 ? true : undefined,
    );
    expect(await movesIn(gamma)).toMatchObject([{ ...moved, from: "beta", name: "beta" }]);
  });

  test("a domain on another host can be fetched, stopped and started from here, and its host drained", async () => {
    await seenOn(gamma);
    await gamma.call("allow", { host: "alpha" });
    expect(await sojournJson<HopReport>(alpha, "migrate", "web", "beta")).toMatchObject({ rung: "bitmaps" });
    await seenOn(beta);
    await sojournJson(alpha, "stop", "web");
    await seenOn(beta, "shutoff");
    await sojournJson(alpha, "start", "web");
    await seenOn(beta);
    expect((await sojourn(alpha, "drain", "beta")).stdout).toBe("stopped web\n");
    await seenOn(beta, "shutoff");
    expect((await sojourn(alpha, "undrain", "beta")).stdout).toBe("started web\n");
    await seenOn(beta);
    await expectUnharmed(beta, "web");
  });

  test.each(["alpha", "beta"])(
    "`undrain` on %s does not resume a guest that `drain` found paused",
    async (name) => {
      const { id } = await beta.call("show", { domain: "web" });
      await new WasmHypervisor({ runDir: beta.runDir }).suspend(id);
      expect((await sojourn(cluster.host(name), "drain", "beta")).code).toBe(1);
      const undrained = await sojourn(cluster.host(name), "undrain", "beta");
      expect(undrained).toMatchObject({ code: 0, stdout: expect.not.stringContaining("started web") });
      expect(await beta.call("show", { domain: "web" })).toMatchObject({ state: "suspended" });
      await beta.call("start", { domain: "web" });
      await seenOn(beta);
    },
  );

  test("a domain on another host can be migrated over HTTP, which also shows the progress", async () => {
    const { url } = await sojournJson<{ url: string }>(alpha, "ui");
    const { token } = await alpha.call("token-create", { name: "night-shift", role: "operate" });
    const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
    const { generation } = (await alpha.call("list", {})).find(({ name }) => name === "web")!;
    const body = JSON.stringify({ domain: "web", to: "alpha", generation });
    const begun = await fetch(new URL("/api/v1/migrations", url), { method: "POST", headers, body });
    expect(begun.status).toBe(202);
    const address = new URL(begun.headers.get("location")!, url);
    await until("the migration has ended", async () => {
      const migration = (await (await fetch(address, { headers })).json()) as Migration;
      return migration.state === "completed" ? true : undefined;
    });
    await expectUnharmed(alpha, "web");
    const [last] = (await beta.call("audit", { last: 1 })) as AuditEntry[];
    expect(last?.caller).toMatchObject({ kind: "host", name: "alpha", user: "token night-shift" });
    // Alpha's audit log must have no further line for the arrival of `web`. A user of alpha has requested this
    // migration, so the log already has a line for the request.
    expect(await movesIn(alpha)).toHaveLength(4);
  });
});

describe("with `allow --admin`", () => {
  const folder = (): string => join(beta.dataDir, "..", "backup-of-mail");
  const changesOn = async (host: ClusterHost): Promise<string[]> =>
    (await host.call("audit", { domain: "mail" }))
      .filter(({ result }) => result === "done")
      .map(({ change }) => change);

  beforeAll(async () => {
    await createDomain(beta, "mail");
    await until("alpha knows of mail", async () =>
      (await alpha.call("list", {})).find(({ name }) => name === "mail"),
    );
  });

  test("a VM is replicated, labelled and resized from a host that does not have it", async () => {
    const { remedy } = await refusal(alpha, ["label", "mail", "tier=back"], "COMMANDS_NOT_TAKEN");
    expect(remedy).toContain("`sojourn allow alpha --admin` on beta");
    for (const host of [beta, gamma]) await sojournJson(host, "allow", "alpha", host.name, "--admin");
    expect(await sojourn(alpha, "label", "mail", "tier=back")).toMatchObject({
      code: 0,
      stderr: "on beta:\n",
    });
    await sojournJson(alpha, "protect", "mail", "--on", "gamma");
    await sojournJson(alpha, "protect", "mail", "--auto", "--every", "1h");
    const { vbds } = await beta.call("show", { domain: "mail" });
    await sojournJson(alpha, "resize", "mail", vbds[0]!.name, "40MiB");
    await sendPoints(beta, "mail");
    for (const host of [alpha, beta])
      expect(await changesOn(host)).toEqual(expect.arrayContaining(["label", "protect", "resize"]));
  });

  test("a token with the role operate changes it over HTTP, and one with the role view does not", async () => {
    const { url } = await sojournJson<{ url: string }>(alpha, "ui");
    const put = async (role: "view" | "operate"): Promise<number> => {
      const { token } = await alpha.call("token-create", { name: role, role });
      const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
      const address = new URL("/api/v1/domains/mail/replication/gamma", url);
      return (await fetch(address, { method: "PUT", headers, body: '{"keep":3}' })).status;
    };
    expect([await put("view"), await put("operate")]).toEqual([403, 200]);
    expect((await beta.call("points", { domain: "mail" }))[0]).toMatchObject({ keep: 3 });
  });

  test("`logs` prints the log on the VM's host, and Ctrl-C ends `logs --follow` there", async () => {
    const { id } = await beta.call("show", { domain: "mail" });
    const log = join(beta.dataDir, "run", id, "console.log");
    const text = Array.from({ length: 40_000 }, (_, line) => `line ${line}\n`).join("");
    await writeFile(log, text);
    expect(await sojourn(alpha, "logs", "mail")).toEqual({ code: 0, stdout: text, stderr: "on beta:\n" });
    const env = { ...environmentOf(), SOJOURN_ADDR: alpha.socketPath };
    const child = spawn(process.execPath, [EXECUTABLE, "logs", "mail", "-f", "-n", "1"], { env });
    const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
    expect((await lines.next()).value).toBe("line 39999");
    await appendFile(log, "more\n");
    expect((await lines.next()).value).toBe("more");
    child.kill("SIGINT");
    await until(
      "beta has ended it",
      async () => (await changesOn(beta)).filter((each) => each === "logs")[1],
    );
  });

  test("the VM's host backs it up and restores it, with a folder of its own", async () => {
    const relative = await refusal(alpha, ["backup", "mail", "--to", "here"], "FILE_UNUSABLE");
    expect(relative.remedy).toContain("absolute path on beta");
    const missing = await refusal(alpha, ["backup", "mail", "--to", join(folder(), "a/b")], "FILE_UNUSABLE");
    expect(missing.message).toMatch(/^on beta: /);
    await sojournJson(alpha, "stop", "mail");
    expect(await sojournJson(alpha, "backup", "mail", "--to", folder())).not.toHaveProperty("since");
    const saved = sha256(await vbdPath(beta, "mail"));
    expect((await beta.call("show", { domain: "mail" })).backup?.last).toMatchObject({
      hostName: "beta",
      folder: folder(),
    });
    expect(await sojournJson(alpha, "backup", "mail", "--to", folder())).toMatchObject({ readBytes: 0 });
    await sojournJson(alpha, "start", "mail");
    await until(
      "the guest has written",
      async () => sha256(await vbdPath(beta, "mail")) !== saved || undefined,
    );
    expect(await sojourn(alpha, "restore", "mail", "--from", folder())).toMatchObject({ code: 2 });
    const restored = await sojourn(alpha, "restore", "mail", "--from", folder(), "--yes");
    expect(restored).toMatchObject({
      code: 0,
      stdout: expect.stringContaining("`sojourn purge mail --on beta`"),
    });
    expect(sha256(await vbdPath(beta, "mail"))).toBe(saved);
    expect((await sojourn(alpha, "purge", "mail", "--on", "beta")).stdout).toContain("deleted ");
    for (const host of [alpha, beta])
      expect(await changesOn(host)).toEqual(
        expect.arrayContaining(["backup-to", "restore", "remove-left-over"]),
      );
  });

  test("a restore that was interrupted at its question leaves the folder unlocked", async () => {
    const client = await ControlClient.connect({ socketPath: alpha.socketPath });
    const params = { id: randomUUID(), domain: "mail", from: folder(), daemonReads: { isSalvage: false } };
    await new Promise((onEvent, reject) => client.call("restore", params, { onEvent }).catch(reject));
    expect(await isFolderLocked(folder())).toBe(true);
    await client.close();
    await until("the folder is free", async () => !(await isFolderLocked(folder())) || undefined);
  });

  test("`restore --as` and `destroy --purge` mean this host, unless another one is named", async () => {
    const hostOf = async (host: ClusterHost, domain: string) =>
      (await host.call("show", { domain })).hostName;
    await sojournJson(alpha, "restore", "mail", "--from", folder(), "--as", "near");
    await sojournJson(alpha, "restore", "mail", "--from", folder(), "--as", "far", "--to", "gamma");
    expect([await hostOf(alpha, "near"), await hostOf(gamma, "far")]).toEqual(["alpha", "gamma"]);
    await refusal(alpha, ["destroy", "mail", "--purge", "--only-copy"], "DOMAIN_ELSEWHERE");
    await sojournJson(alpha, "end", "replication", "mail");
    await sojournJson(alpha, "destroy", "mail", "--purge", "--on", "gamma");
    expect(await hostOf(beta, "mail")).toBe("beta");
    await sojournJson(alpha, "backup", "mail", "--forget");
    for (const [name, host] of [
      ["near", "alpha"],
      ["far", "gamma"],
      ["mail", "beta"],
    ] as const)
      await sojournJson(alpha, "destroy", name, "--purge", "--only-copy", "--on", host);
  });
});

test("the reason why a migration failed is still shown after a restart of the daemon", async () => {
  const { hooks } = hostPaths(alpha.dataDir);
  await mkdir(hooks, { recursive: true });
  await writeFile(join(hooks, "pre-migrate"), "#!/bin/sh\necho no backup >&2\nexit 1\n", { mode: 0o755 });
  await refusal(alpha, ["migrate", "web", "beta"], "MIGRATION_FAILED");
  await alpha.restart();
  const failure = {
    toName: "beta",
    code: "MIGRATION_FAILED",
    message: expect.stringContaining("pre-migrate"),
  };
  const rows = await sojournJson<HistoryRow[]>(alpha, "history", "web");
  expect(rows.at(-1)?.failures).toMatchObject([failure]);
  expect((await sojourn(alpha, "history", "web")).stdout).toContain("to beta: the migration failed");
  const [newest] = await alpha.call("migrations", {});
  expect(newest).toMatchObject({ state: "failed", toName: "beta", problem: { code: "MIGRATION_FAILED" } });
  const status = JSON.parse((await sojourn(alpha, "status", "--json")).stdout) as Status;
  expect(status.wants.map(({ code }) => code)).toContain("MIGRATION_FAILED");
  const acknowledged = await sojourn(alpha, "status", "--acknowledge", "web");
  expect(acknowledged.stdout).toMatch(/^acknowledged: The migration of web to beta failed/);
  await sojournJson(alpha, "status");
  // The acknowledgement was for that failure only.
  await refusal(alpha, ["migrate", "web", "beta"], "MIGRATION_FAILED");
  expect(await sojourn(alpha, "status")).toMatchObject({ code: 1 });
  await rm(join(hooks, "pre-migrate"));
  await sojournJson(alpha, "migrate", "web", "beta");
  await sojournJson(alpha, "status");
});
