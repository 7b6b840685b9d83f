/**
 * Tests setting up a cluster as an operator does: init, invite, join, revoke, rotate-secret. Daemons and folders are
 * real.
 */

import { mkdir, mkdtemp, readFile, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type {
  ApiErrorBody,
  HostRow,
  Invitation,
  Joined,
  Rotation,
  WatchEvent,
} from "../../node/contract/api.ts";
import { formatToken, parseToken } from "../../node/control/cluster/token.ts";
import { ClusterHost, removeCluster } from "../../testnet/harness/cluster.ts";
import { freePorts } from "../../testnet/harness/free-ports.ts";
import { until as untilDefined } from "../../testnet/harness/waiting.ts";
import { type Outcome, runSojourn } from "../node/cli/run-sojourn.ts";
import { Hosts } from "../node/transport/hosts.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";

type Made = { name: string; dataDir: string; ports: { control: number; data: number } };

/** Hosts that speak libp2p, but do not have a key of the cluster. */
const strangers = new Hosts();
let folder: string;
let ports: number[];
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;

beforeAll(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-joining-"));
  // Marks the folder, so that `removeCluster` may remove it and end everything that runs in it.
  await writeFile(join(folder, "cluster.json"), JSON.stringify({ pid: process.pid }));
  ports = await freePorts(32);
  alpha = await initialized("alpha");
  await alpha.start();
  beta = await joined("beta", await invite(alpha, "--admin"));
  await beta.start();
  gamma = await joined("gamma", await invite(beta), "--allow", "alpha");
  await gamma.start();
  await Promise.all([alpha, beta, gamma].map((host) => seesMembers(host, ["alpha", "beta", "gamma"])));
});

/** Also clean up if a signal ends the test run: the daemons have their own process groups, so they would run on. */
const leave = (): void => removeCluster(folder);
process.once("exit", leave);

afterAll(async () => {
  process.off("exit", leave);
  await strangers.stop();
  await Promise.all([alpha, beta, gamma].map((host) => host?.kill9()));
  leave();
});

describe("when hosts join a cluster", () => {
  test("one `join` makes a host a member that knows all others, and only its daemon's user can read its secrets", async () => {
    for (const host of [alpha, beta, gamma]) {
      const { mode } = await stat(join(host.dataDir, "cluster.json"));
      expect(mode & 0o777).toBe(0o600);
      const rows = await sojournJson<HostRow[]>(host, "hosts");
      expect(rows.map(({ addresses }) => addresses[0])).toEqual(
        expect.arrayContaining([alpha, beta, gamma].map((each) => expect.stringContaining(each.hostId))),
      );
    }
    const ids = await Promise.all(
      [alpha, beta, gamma].map(async (host) => (await host.call("info", {})).cluster),
    );
    expect(new Set(ids).size).toBe(1);
  });

  test("a new host takes commands from the host that `join --allow` names, and from no other", async () => {
    expect(await gamma.call("allowed", {})).toMatchObject([{ hostName: "alpha" }]);
    expect(await beta.call("allowed", {})).toEqual([]);
    expect(await alpha.call("taken-commands", { host: "gamma" })).toMatchObject({
      commands: ["start", "stop", "migrate", "cancel"],
    });
    const { commands, remedy } = await gamma.call("taken-commands", { host: "alpha" });
    expect({ commands, remedy }).toMatchObject({
      commands: [],
      remedy: expect.stringContaining("`sojourn allow gamma` on alpha"),
    });
  });

  test("a domain migrates from the first host to both others while the cluster's secret is rotated", async () => {
    const told: string[] = [];
    const watching = new AbortController();
    const onEvent = ({ at: _at, ...event }: WatchEvent): void => void told.push(JSON.stringify(event));
    const watched = beta.call("watch", {}, { onEvent, signal: watching.signal }).catch(() => undefined);
    await createDomain(alpha, "web");
    const stay = { generation: 1, host: alpha.hostId, hostName: "alpha" };
    await until(async () => told.some((event) => event.includes("web")), "beta hears of the VM");
    for (const host of [alpha, beta]) expect(await sojournJson(host, "history", "web")).toEqual([stay]);
    const moving = alpha.call("migrate", { domain: "web", to: "gamma" });
    const { epoch } = await sojournJson<Rotation>(beta, "rotate-secret", "--overlap", "1h");
    expect(epoch).toBe(2);
    await moving;
    await expectUnharmed(gamma, "web");
    await until(async () =>
      (await Promise.all([alpha, beta, gamma].map(epochOf))).every((each) => each === 2),
    );
    await gamma.call("migrate", { domain: "web", to: "beta" });
    await expectUnharmed(beta, "web");
    watching.abort();
    await watched;
    // The domain's record changes more often than its state. But `watch` must not report the same state twice in a
    // row.
    const ofWeb = told.filter((event) => event.includes('"web"'));
    expect(ofWeb.filter((event, index) => event === ofWeb[index - 1])).toEqual([]);
  });

  test("a token lets only one host join, and the host that issued it logs the next attempt", async () => {
    const token = await invite(alpha);
    const first = await made("delta");
    expect((await join1(first, token)).code).toBe(0);
    expect(await refusedJoin(await made("late"), token)).toMatchObject({ code: "JOIN_REFUSED" });
    await logged(alpha, "unknown, expired or used-up key");
  });

  test("an expired token is refused, and the error says when it expired", async () => {
    const { token, expiresAt } = await sojournJson<Invitation>(alpha, "invite", "--expires", "1s");
    await until(async () => Date.now() > Date.parse(expiresAt));
    const error = await refusedJoin(await made("slow"), token);
    expect(error).toMatchObject({ code: "JOIN_REFUSED" });
    expect(error.message).toContain(expiresAt);
  });

  test("a token with another cluster's id, a wrong secret or missing characters is refused", async () => {
    const token = await invite(alpha);
    const parsed = parseToken(token);
    const foreign = formatToken({ ...parsed, cluster: "0".repeat(64) });
    const { code } = await refusedJoin(await made("foreign"), foreign);
    expect(code).toBe("JOIN_REFUSED");
    const guess = formatToken({ ...parsed, secret: new Uint8Array(32).fill(9) });
    expect((await refusedJoin(await made("guess"), guess)).code).toBe("JOIN_REFUSED");
    expect((await refusedJoin(await made("cut"), token.slice(0, -3))).code).toBe("TOKEN_INVALID");
  });

  test("a host in a cluster with other members cannot join another cluster, but a host on its own can", async () => {
    const other = await initialized("other");
    await other.start();
    try {
      const token = await invite(other);
      const { code, stderr } = await sojourn(beta, "join", token, "--address", beta.socketPath);
      expect(code).toBe(1);
      expect(stderr).toContain("CLUSTER_ALREADY");
      // This host's cluster has no other members, so it may join another cluster while it runs.
      const done = await sojournJson<Joined>(
        other,
        "join",
        await invite(alpha),
        "--address",
        other.socketPath,
      );
      expect(done.cluster).toBe((await alpha.call("info", {})).cluster);
      await seesMembers(other, ["alpha", "beta", "gamma", "other"]);
      await seesMembers(gamma, ["alpha", "beta", "gamma", "other"]);
    } finally {
      await alpha.call("revoke", { host: "other", reason: "the test is over" }).catch(() => undefined);
      await other.kill9();
    }
  });
});

test("a host without a cluster runs domains, and can join a cluster with them", async () => {
  const deps = await made("hermit");
  const { control, data } = deps.ports;
  await mkdir(deps.dataDir, { mode: 0o700 });
  const listens = { control: { listen: `127.0.0.1:${control}` }, data: { listen: `127.0.0.1:${data}` } };
  await writeFile(join(deps.dataDir, "config.json"), JSON.stringify({ name: deps.name, ...listens }));
  const hermit = hostOf(deps, "");
  await hermit.start();
  try {
    const { host: hostId, cluster } = await hermit.call("info", {});
    expect(cluster).toBeUndefined();
    await createDomain(hermit, "cell");
    await expectUnharmed(hermit, "cell");
    for (const [role, port] of [
      ["control", control],
      ["data", data],
    ] as const) {
      const stranger = await strangers.start({ role });
      const dial = stranger.dial(`/ip4/127.0.0.1/tcp/${port}/p2p/${hostId}`);
      await expect(dial, role).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
    }
    const alone = await sojournJson<HostRow[]>(hermit, "hosts");
    expect(alone.map(({ hostName }) => hostName)).toEqual(["hermit"]);
    const how = ["--address", hermit.socketPath, "--allow", "beta"];
    await sojournJson<Joined>(hermit, "join", await invite(alpha, "--admin"), "--admin", ...how);
    expect(await hermit.call("allowed", {})).toMatchObject([
      { hostName: "alpha", isAdmin: true },
      { hostName: "beta" },
    ]);
    // beta has joined with such a token too, but without --admin.
    expect(await alpha.call("allowed", {})).toMatchObject([{ hostName: "hermit", isAdmin: true }]);
    await seesAlive(alpha, "hermit");
    await hermit.call("migrate", { domain: "cell", to: "alpha" });
    await expectUnharmed(alpha, "cell");
  } finally {
    await alpha.call("revoke", { host: "hermit", reason: "the test is over" }).catch(() => undefined);
    await hermit.kill9();
  }
});

test("after a restart, members find each other without the cluster's first host", async () => {
  await alpha.kill9();
  await beta.kill9();
  await gamma.restart();
  await beta.start();
  await Promise.all([seesAlive(gamma, "beta"), seesAlive(beta, "gamma")]);
  await alpha.start();
  await seesAlive(alpha, "gamma");
});

test("a revoked host is disconnected, every member learns the reason, and the host cannot join again", async () => {
  const token = await invite(alpha);
  const evil = await joined("evil", token);
  await evil.start();
  await seesAlive(gamma, "evil");
  const memory = join(evil.dataDir, "cluster.json");
  const before = await readFile(memory);
  const { host } = await sojournJson<{ host: string }>(beta, "revoke", "evil", "--reason", "stolen");
  expect(host).toBe(evil.hostId);
  const twice = await sojourn(beta, "revoke", "evil");
  expect(twice).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("revoked already, by beta: stolen"),
  });
  await Promise.all([alpha, beta, gamma].map((each) => forgets(each, "evil")));
  await Promise.all(
    [alpha, gamma].map((each) => logged(each, `"reason":"revoked by ${beta.hostId}: stolen"`)),
  );
  const knocks = async (): Promise<number> =>
    (await readFile(alpha.logPath, "utf8")).split(`"peer":"${evil.hostId}","address"`).length;
  const known = await knocks();
  await evil.kill9();
  // Act as if the revoked host ignored its revocation: give it back its old file with the other hosts' addresses and
  // the secret, so that it tries to connect again.
  await writeFile(memory, before);
  await evil.start();
  await until(async () => (await knocks()) > known, "a refusal after the restart");
  const rows = await evil.call("hosts", {});
  expect(rows.filter(({ self, state }) => !self && state === "alive")).toEqual([]);
  await evil.kill9();
  // An invitation must not help the revoked host either, because it still has its old key.
  const again = await invite(alpha);
  const { code, stderr } = await runSojourn(["join", again, "--data-dir", evil.dataDir, "--json"]);
  expect(code).toBe(1);
  expect(stderr).toContain("JOIN_REFUSED");
});

test("revoking a host with domains needs --force; the domains stay listed, and return when it has a new key", async () => {
  const stray = await joined("stray", await invite(alpha));
  await stray.start();
  await createDomain(stray, "kept");
  const seenByAlpha = async () => (await alpha.call("list", {})).find(({ name }) => name === "kept");
  await until(async () => (await seenByAlpha()) !== undefined, "the VM on alpha's list");
  const { message } = await refusal(alpha, ["revoke", "stray"], "HOST_HAS_DOMAINS");
  expect(message).toContain("kept (no replica elsewhere)");
  await sojournJson(alpha, "revoke", "stray", "--reason", "by mistake", "--force");
  const revoked = { byName: "alpha", reason: "by mistake" };
  await until(async () => (await seenByAlpha())?.state === "unknown", "the end of its connection");
  expect(await seenByAlpha()).toMatchObject({ hostName: "stray", revoked });
  await until(async () => (await stray.call("members", {}))[0]!.state === "revoked", "the word on stray");
  expect((await stray.call("members", {}))[0]).toMatchObject({ hostName: "stray", self: true, revoked });
  await stray.stop();
  await rm(join(stray.dataDir, "host.key"));
  const { stdout } = await runSojourn(["join", await invite(alpha), "--data-dir", stray.dataDir, "--json"]);
  const { name, dataDir, ports: same } = stray;
  const again = hostOf({ name, dataDir, ports: same }, (JSON.parse(stdout) as { host: string }).host);
  await again.start();
  try {
    await sojournJson(again, "recover", "kept", "--adopt", "--reason", "it was never elsewhere");
    await expectUnharmed(again, "kept");
    await until(async () => (await seenByAlpha())?.host === again.hostId, "the VM on its new host");
    expect((await seenByAlpha())?.revoked).toBeUndefined();
  } finally {
    await again.kill9();
  }
});

// The functions below run the commands of `sojourn` for the tests above.

async function made(name: string): Promise<Made> {
  return { name, dataDir: join(folder, name), ports: { control: ports.pop()!, data: ports.pop()! } };
}

async function initialized(name: string): Promise<ClusterHost> {
  const deps = await made(name);
  const { code, stdout, stderr } = await runSojourn(["init", ...hostArgs(deps)]);
  expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
  return hostOf(deps, (JSON.parse(stdout) as { host: string }).host);
}

async function joined(name: string, token: string, ...options: string[]): Promise<ClusterHost> {
  const deps = await made(name);
  const { code, stdout, stderr } = await join1(deps, token, ...options);
  expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
  const done = JSON.parse(stdout) as Joined & { running: boolean };
  expect(done).toMatchObject({ hostName: name, running: false });
  return hostOf(deps, done.host);
}

function join1(deps: Made, token: string, ...options: string[]): Promise<Outcome> {
  return runSojourn(["join", token, ...options, ...hostArgs(deps)]);
}

async function refusedJoin(deps: Made, token: string): Promise<ApiErrorBody> {
  const { code, stdout, stderr } = await join1(deps, token);
  expect({ failed: code !== 0, stdout }, stderr).toEqual({ failed: true, stdout: "" });
  return (JSON.parse(stderr) as { error: ApiErrorBody }).error;
}

function hostArgs({ name, dataDir, ports: { control, data } }: Made): string[] {
  return [
    ...["--data-dir", dataDir, "--name", name, "--json"],
    ...["--listen", `127.0.0.1:${control}`, "--data-listen", `127.0.0.1:${data}`],
  ];
}

function hostOf(deps: Made, hostId: string): ClusterHost {
  return new ClusterHost({ ...deps, hostId, env: {} });
}

async function invite(host: ClusterHost, ...options: string[]): Promise<string> {
  return (await sojournJson<Invitation>(host, "invite", ...options)).token;
}

// Waits until `holds` returns true. The tests need this because the daemons pass on news at their own pace.

async function until(holds: () => Promise<boolean>, what = "what was waited for"): Promise<void> {
  await untilDefined(what, async () => ((await holds()) ? true : undefined));
}

function seesMembers(host: ClusterHost, names: readonly string[]): Promise<void> {
  const isThere = async (): Promise<boolean> => {
    const rows = await host.call("hosts", {});
    return names.every((name) => rows.some(({ hostName, state }) => hostName === name && state === "alive"));
  };
  return until(isThere, `${names.join(", ")} on ${host.name}`);
}

function seesAlive(host: ClusterHost, name: string): Promise<void> {
  return seesMembers(host, [name]);
}

function forgets(host: ClusterHost, name: string): Promise<void> {
  return until(
    async () => (await host.call("hosts", {})).every(({ hostName }) => hostName !== name),
    `${host.name} without ${name}`,
  );
}

function logged(host: ClusterHost, text: string): Promise<void> {
  return until(
    async () => (await readFile(host.logPath, "utf8")).includes(text),
    `"${text}" in ${host.name}'s log`,
  );
}

async function epochOf(host: ClusterHost): Promise<number> {
  const text = await readFile(join(host.dataDir, "cluster.json"), "utf8");
  const { secrets } = JSON.parse(text) as { secrets: { epoch: number }[] };
  return Math.max(...secrets.map(({ epoch }) => epoch));
}
