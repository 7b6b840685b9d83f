/**
 * Tests a host that announces no address, like one behind a NAT. Other hosts cannot connect to it. If one of them
 * needs a connection, it asks this host to open one.
 */

import { readFileSync } from "node:fs";
import { join as joinPath } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import type { Invitation, MemberRow } from "../../node/contract/api.ts";
import { ClusterHost } from "../../testnet/harness/cluster.ts";
import { freePorts } from "../../testnet/harness/free-ports.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, expectUnharmed, sojournJson } from "./hosts.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

let edge: ClusterHost;
/** Announces an address that leads nowhere, like a host that has moved behind a NAT. */
let moved: ClusterHost;

startTwoHosts();
beforeAll(async () => {
  const { token } = await sojournJson<Invitation>(alpha, "invite", "--uses", "2");
  edge = await join("edge", { token, announce: "none" });
  moved = await join("moved", { token, announce: "/ip4/127.0.0.9/tcp/1" });
  await edge.start();
  await moved.start();
  await allAlive();
});

afterAll(async () => {
  await edge?.kill9();
  await moved?.kill9();
});

async function join(
  name: string,
  { token, announce: address }: { token: string; announce: string },
): Promise<ClusterHost> {
  const [control, data] = (await freePorts(2)) as [number, number];
  const dataDir = joinPath(cluster.folder, name);
  const listen = ["--listen", `127.0.0.1:${control}`, "--data-listen", `127.0.0.1:${data}`];
  const announce = ["--announce", address, "--data-announce", address];
  const args = ["join", token, "--data-dir", dataDir, "--name", name, ...listen, ...announce, "--json"];
  const { code, stdout, stderr } = await runSojourn(args);
  expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
  const { host } = JSON.parse(stdout) as { host: string };
  return new ClusterHost({ name, dataDir, hostId: host, ports: { control, data }, env: {} });
}

async function allAlive(): Promise<void> {
  const all = [alpha, beta, edge, moved];
  await until("every host believes every other alive", async () => {
    const rows = await Promise.all(all.map((host) => host.call("members", {})));
    const isAlive = (list: readonly MemberRow[]): boolean =>
      all.every(({ name }) => list.some(({ hostName, state }) => hostName === name && state === "alive"));
    return rows.every(isAlive) || undefined;
  });
}

/** Counts the open connections to the host's ports in the system's list of connections, where state 01 means open. */
function connectionsTo({ ports }: ClusterHost): number {
  const own = new Set(Object.values(ports).map((port) => port.toString(16).toUpperCase().padStart(4, "0")));
  return readFileSync("/proc/net/tcp", "utf8")
    .split("\n")
    .map((line) => line.trim().split(/\s+/))
    .filter(([, local = "", , state]) => state === "01" && own.has(local.split(":")[1] ?? "")).length;
}

test("a host without an announced address is a full member, and invites others through a relay", async () => {
  const rows = await sojournJson<MemberRow[]>(alpha, "members");
  expect(rows.find(({ hostName }) => hostName === "edge")).toMatchObject({ state: "alive", addresses: [] });
  expect((await sojournJson<Invitation>(edge, "invite")).relays).toContain("alpha");
});

test("a domain can migrate to and from a host without an address, because that host opens the connections", async () => {
  await createDomain(alpha, "web");
  await alpha.call("migrate", { domain: "web", to: "edge" });
  await expectUnharmed(edge, "web");
  await edge.call("migrate", { domain: "web", to: "beta" });
  await expectUnharmed(beta, "web");
  const back = await beta.call("migrate", { domain: "web", to: "edge" });
  expect(back).toMatchObject({ rung: "bitmaps" });
  await expectUnharmed(edge, "web");
  expect(connectionsTo(edge)).toBe(0);
});

test("after another member restarts, the host without an address connects to it again", async () => {
  await beta.kill9();
  await beta.start();
  await allAlive();
  await edge.call("migrate", { domain: "web", to: "beta" });
  await beta.call("migrate", { domain: "web", to: "edge" });
  await expectUnharmed(edge, "web");
  expect(connectionsTo(edge)).toBe(0);
});

test("a host that cannot be dialled at the address that it announces is asked to connect itself", async () => {
  await createDomain(alpha, "lamp");
  await alpha.call("migrate", { domain: "lamp", to: "moved" });
  await expectUnharmed(moved, "lamp");
  expect(connectionsTo(moved)).toBe(0);
});
