/**
 * The short form of `npm run testnet -- sites`, with what users type and see. The tests share one cluster, and run in
 * this order. `hub` is public; the routers of `a1` and `b1` keep ports; those of `c1` and `d1` take random ones.
 */

import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { parseToken } from "../../../node/control/cluster/token.ts";
import { miniupnpdPath, openedPorts, startMiniupnpd } from "../../../testnet/hosts/sites/miniupnpd.ts";
import {
  beginSlowly,
  createGuest,
  cutRelay,
  dataMeetings,
  MIB,
  secondsUntilDataArrives,
  verifies,
} from "../../../testnet/hosts/sites/moves.ts";
import { SiteCluster } from "../../../testnet/hosts/sites/site-cluster.ts";
import { maySites } from "../../privileges.ts";

let cluster: SiteCluster;

async function printed(host: string, ...args: string[]): Promise<string> {
  const { stdout, stderr } = await cluster.sojourn(host, args);
  return `${stdout}${stderr}`;
}

async function waysOf(host: string): Promise<Record<string, string | undefined>> {
  const rows = await cluster.host(host).call("hosts", {});
  return Object.fromEntries(rows.map(({ hostName, way }) => [hostName, way?.kind]));
}

async function statusProblemsOf(host: string, code: string): Promise<string[]> {
  const { wants } = await cluster.host(host).call("status", {});
  return wants.filter((want) => want.code === code).map(({ says }) => says);
}

describe.skipIf(!maySites() || miniupnpdPath() === undefined)("sites behind NAT", () => {
  beforeAll(async () => {
    cluster = await SiteCluster.start({
      publicHosts: ["hub"],
      sites: {
        a: { router: "keep", hosts: ["a1"] },
        b: { router: "keep", hosts: ["b1"] },
        c: { router: "random", hosts: ["c1"] },
        d: { router: "random", hosts: ["d1"] },
      },
      members: ["hub", "a1"],
      each: { hub: { config: { relay: { bandwidthMaxBytesPerSecond: "10MiB" } } } },
    });
    await startMiniupnpd(cluster.sites, "d", { folder: cluster.folder, version: 1 });
    await startMiniupnpd(cluster.sites, "c", { folder: cluster.folder, version: 2 });
    await cluster.formed();
  });
  afterAll(() => cluster?.stop());

  test("a host that nobody can dial invites hosts of other sites, also across its restart", async () => {
    const { stdout: token, stderr } = await cluster.sojourn("a1", ["invite", "--uses", "2"]);
    expect(stderr).toContain("the new one reaches it through hub");
    await cluster.join("b1", token.trim());
    await cluster.host("a1").restart();
    await cluster.formed();
    await cluster.join("c1", token.trim());
    await cluster.formed();
    const used = await cluster.sojourn("d1", ["join", token.trim(), "--data-dir", `${cluster.folder}/late`]);
    expect(used.code).not.toBe(0);
    expect(used.stderr).toMatch(/used/);
  });

  test("a public host's token stays readable for earlier versions", async () => {
    const { token, ...rest } = await cluster.host("hub").call("invite", {});
    expect(Buffer.from(token, "base64url")[0]).toBe(1);
    expect([rest.isPrivate, rest.relays]).toEqual([undefined, undefined]);
  });

  test("no host opens its router's ports unasked", () => {
    expect(openedPorts(cluster.sites, "c")).toEqual([]);
  });

  test("`hosts` and `plan` show the ways, and a migration takes them", async () => {
    await expect.poll(() => waysOf("a1")).toMatchObject({ hub: "direct", b1: "punched", c1: "relayed" });
    expect(await printed("a1", "hosts")).toMatch(/^c1 +alive .* relayed by hub/m);
    await createGuest(cluster.host("b1"), "web", 12 * MIB);
    const plan = await printed("b1", "plan", "web");
    expect(plan).toContain("the way to a1: direct, punched through NAT");
    expect(plan).toContain("the way to c1: relayed by hub, at most 10MiB/s");
    await cluster.host("b1").call("migrate", { domain: "web", to: "a1" });
    expect(dataMeetings(cluster.host("b1"), cluster.host("a1"))).toContainEqual(
      expect.objectContaining({ way: "punched" }),
    );
    expect(await statusProblemsOf("hub", "NO_WAY")).toEqual([]);
  });

  test("`protect --failover` and every host's `status` name a relay whose loss would suspend a guest", async () => {
    await createGuest(cluster.host("c1"), "db", MIB);
    const risk = "The loss of hub alone would suspend db";
    expect(await printed("c1", "protect", "db", "--on", "b1", "--failover", "--witness", "hub")).toContain(
      risk,
    );
    await expect
      .poll(() => statusProblemsOf("hub", "RESTART_NEEDS_RELAY"))
      .toEqual([expect.stringContaining(risk)]);
  });

  test("a host with --open-ports can be dialled, invites by itself, and is a second relay", async () => {
    const { token } = await cluster.host("hub").call("invite", {});
    const d1 = await cluster.join("d1", token, { args: ["--open-ports"] });
    expect(openedPorts(cluster.sites, "d")).toEqual(["4701 192.168.1.41:4701", "4702 192.168.1.41:4702"]);
    const { addresses } = parseToken((await d1.call("invite", {})).token);
    expect(addresses).toContain(`/ip4/${cluster.sites.outerAddressOf("d")}/tcp/4701`);
    await expect.poll(() => statusProblemsOf("c1", "RESTART_NEEDS_RELAY")).toEqual([]);
    await cluster.host("c1").call("unguard", { domain: "db" });
  });

  test("a migration goes on through the other relay when its own loses power", async () => {
    const migration = await beginSlowly(cluster, { domain: "web", from: "a1", to: "c1" });
    await cutRelay(cluster, "a1", "c1");
    await secondsUntilDataArrives(cluster, "c1");
    await migration.finish();
    const relays = dataMeetings(cluster.host("a1"), cluster.host("c1")).map(({ relay }) => relay);
    expect(new Set(relays)).toEqual(new Set(["hub", "d1"].map((name) => cluster.host(name).hostId)));
    expect(await verifies(cluster.host("c1"), "web")).toBe(true);
  });
});
