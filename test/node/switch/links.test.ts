/** Real switch processes, bridges and taps in network namespaces. The tests share one lab, and build on each other. */

import { execFile, execFileSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { closeSync, read, readFileSync, rmSync, writeSync } from "node:fs";
import { connect, createServer } from "node:net";
import { promisify } from "node:util";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import { FLOODS_PER_SECOND } from "../../../node/switch/floods.ts";
import { RECORD, record, VNET_BYTES } from "../../../node/switch/records.ts";
import { secure } from "../../../node/switch/secure.ts";
import { switchFolder } from "../../../node/switch/switch-folder.ts";
import { openTap } from "../../../testnet/bench/wan/far-link.ts";
import { inside } from "../../../testnet/harness/links/inside.ts";
import { BRIDGE, claimOf, type LabGuest, LinkLab } from "../../../testnet/harness/links/link-lab.ts";
import { UdpProbe } from "../../../testnet/harness/links/udp-probe.ts";
import { isRunning } from "../../../testnet/harness/processes.ts";
import { maySites } from "../../privileges.ts";

const EVERYONE = "192.168.1.255";
const HOSTS = ["alpha", "beta", "gamma", "delta"];

type Guest = LabGuest & { probe: UdpProbe };

describe.runIf(maySites())("the links of a network", () => {
  let lab: LinkLab;
  let client: { ip: string; probe: UdpProbe };
  /** `web` is on gamma, and claimed. `nested` is on gamma, and `db` on delta; no host claims them. */
  let web: Guest;
  let nested: Guest;
  let db: Guest;
  let rounds = 0;

  async function addGuest(host: string, number: number): Promise<Guest> {
    const guest = lab.addGuest(host, number);
    return { ...guest, probe: await UdpProbe.open(guest.namespace) };
  }

  /** Each machine broadcasts the same text three times. Returns how often each one has received each text. */
  async function broadcasts(all: readonly { probe: UdpProbe }[]): Promise<number[]> {
    const texts = all.map((_, index) => `round ${++rounds} of ${index}.`);
    for (const [index, { probe }] of all.entries())
      for (let left = 3; left > 0; left--) probe.send(texts[index]!, EVERYONE);
    const counts = (): number[] => all.flatMap(({ probe }) => texts.map((text) => probe.count(text)));
    await expect.poll(() => Math.min(...counts())).toBeGreaterThanOrEqual(3);
    // A late copy would arrive before the answers to later frames that take the same ways.
    for (const { probe } of all) await probe.reach(client.ip);
    for (const { probe } of all) await probe.reach(client.ip);
    return [...new Set(counts())];
  }

  /** Returns the port behind which the host's bridge expects the address. */
  function portOf(host: string, mac: string): string | undefined {
    const entries = lab.sites.run(host, ["bridge", "fdb", "show", "br", BRIDGE]);
    return new RegExp(`^${mac} dev (\\S+)`, "m").exec(entries)?.[1];
  }

  beforeAll(async () => {
    lab = await LinkLab.start({ roundTripMs: 0 });
    client = {
      ip: lab.sites.place("client").ip,
      probe: await UdpProbe.open(lab.sites.namespaceOf("client")),
    };
    [web, nested, db] = [
      await addGuest("gamma", 101),
      await addGuest("gamma", 102),
      await addGuest("delta", 103),
    ];
    await lab.order("gamma", { claims: [claimOf(web, 1)] });
    // Each host keeps the tied host of its first link: gamma uses alpha, and delta uses beta.
    await lab.link("alpha", "gamma");
    await lab.link("beta", "delta");
    await lab.link("beta", "gamma");
    await lab.link("alpha", "delta");
    await lab.link("gamma", "delta");
    for (const host of HOSTS) await lab.forwarding(host, ["gamma", "delta"].includes(host) ? 2 : 1);
  });
  afterAll(() => lab?.stop());

  it("a host exchanges frames with one tied host, and with every host that is not tied", async () => {
    const states = (host: string) => HOSTS.map((peer) => lab.report(host, peer)?.state);
    await expect.poll(() => states("gamma")).toEqual(["up", "standby", undefined, "up"]);
    await expect.poll(() => states("beta")).toEqual([undefined, undefined, "standby", "up"]);
    for (const { ip } of [web, nested, db]) await client.probe.reach(ip);
    await db.probe.reach(web.ip);
  });

  it("the switch process has no privileges", () => {
    const status = readFileSync(`/proc/${lab.switchPid("gamma")}/status`, "latin1");
    expect(status).toMatch(/^Uid:(\s+65534){4}$/m);
    expect(status).toMatch(/^CapPrm:\s+0+$/m);
    expect(status).toMatch(/^NoNewPrivs:\s+1$/m);
  });

  it("no broadcast arrives twice, although two hosts reach the LAN through different tied hosts", async () => {
    expect(await broadcasts([client, web, nested, db])).toEqual([3]);
  });

  it("two tied hosts refuse a link with each other", async () => {
    await expect(lab.link("alpha", "beta")).rejects.toThrow("both hosts are attached");
    await lab.forwarding("alpha", 1);
  });

  it("packets of 1500 bytes pass uncut, and so does IPv6", async () => {
    const ping = (...args: string[]) =>
      promisify(execFile)("ip", ["netns", "exec", web.namespace, "ping", "-c1", "-w30", "-Mdo", ...args]);
    await ping("-s", `${1500 - 28}`, client.ip);
    lab.ip(web, ["addr add fd00::101/64 dev eth0 nodad"]);
    lab.sites.ip("client", ["addr add fd00::13/64 dev eth0 nodad"]);
    expect((await ping("-s", `${1500 - 48}`, "fd00::13")).stdout).toContain("1460 bytes from fd00::13");
  });

  it("a frame of full size keeps its VLAN tags", async () => {
    const taps: number[] = [];
    for (const host of ["gamma", "alpha"]) {
      taps.push(await inside(lab.sites.namespaceOf(host), async () => openTap("trunk")));
      lab.sites.ip(host, [`link set trunk master ${BRIDGE} up`]);
      await expect.poll(() => lab.sites.run(host, ["bridge", "link"])).toMatch(/trunk.* forwarding/);
    }
    // Broadcast from 52:54:00:00:00:99, in VLAN 42 with priority 5.
    const frame = Buffer.concat([
      Buffer.from("ffffffffffff5254000000998100a02a88b5", "hex"),
      randomBytes(1500),
    ]);
    writeSync(taps[0]!, Buffer.concat([Buffer.alloc(VNET_BYTES), frame]));
    const buffer = Buffer.alloc(2_000);
    let arrived = Buffer.alloc(0);
    while (!arrived.includes(frame.subarray(-16))) {
      const { bytesRead } = await promisify(read)(taps[1]!, buffer, 0, buffer.length, null);
      arrived = buffer.subarray(VNET_BYTES, bytesRead);
    }
    for (const tap of taps) closeSync(tap);
    expect(arrived).toEqual(frame);
  });

  it("a TCP stream arrives whole", async () => {
    const data = randomBytes(16 << 20);
    const server = createServer((socket) => socket.end(data));
    await inside(web.namespace, () => once(server.listen(80), "listening"));
    const socket = await inside(lab.sites.namespaceOf("client"), async () => {
      const dialled = connect(80, web.ip);
      await once(dialled, "connect");
      return dialled;
    });
    const hash = createHash("sha256");
    for await (const piece of socket) hash.update(piece);
    server.close();
    expect(hash.digest("hex")).toBe(createHash("sha256").update(data).digest("hex"));
  });

  it("frames from a claimed address are dropped on every other link", async () => {
    // Such frames are on their way from the old host when a guest has just moved.
    const late = await addGuest("delta", 101);
    late.probe.send("late frame", EVERYONE);
    await db.probe.reach(client.ip);
    await db.probe.reach(nested.ip);
    expect([db, client, nested].map(({ probe }) => probe.count("late frame"))).toEqual([1, 0, 0]);
    lab.sites.ip("delta", [`link del ${late.card}`]);
  });

  it("a claim alone leads the LAN's traffic to a guest's new host, and the old copy draws none", async () => {
    const moved = lab.addGuest("delta", 101);
    // The new copy must not announce itself.
    execFileSync("ip", [
      "netns",
      "exec",
      moved.namespace,
      "sysctl",
      "-qw",
      "net.ipv6.conf.all.disable_ipv6=1",
    ]);
    const probe = await UdpProbe.open(moved.namespace);
    await web.probe.reach(db.ip);
    await lab.order("delta", { claims: [claimOf(web, 2)] });
    // Delta's bridge has last heard the old copy. A real guest's first frame corrects that.
    lab.sites.run("delta", ["bridge", "fdb", "replace", web.mac, "dev", moved.card, "master", "dynamic"]);
    const lanPort = (): string => lab.sites.run("router-home", ["bridge", "fdb", "show", "br", "lan"]);
    await expect.poll(lanPort).toContain(`${web.mac} dev port1`);
    await expect.poll(() => portOf("gamma", web.mac)).toMatch(/^sj-/);
    for (let round = 0; round < 20; round++) {
      web.probe.send("old copy", EVERYONE);
      web.probe.send("old copy", client.ip);
      await client.probe.reach(db.ip);
      client.probe.send("to the VM", web.ip);
    }
    await expect.poll(() => probe.count("to the VM")).toBe(20);
    expect([web.probe.count("to the VM"), client.probe.count("old copy"), db.probe.count("old")]).toEqual([
      0, 0, 0,
    ]);
    // The old host's own bridge follows the claim too, although the old copy has just sent frames.
    await expect.poll(() => portOf("gamma", web.mac)).toMatch(/^sj-/);
    lab.ip(nested, [`neigh replace ${web.ip} lladdr ${web.mac} dev eth0`]);
    nested.probe.send("from a neighbour", web.ip);
    await expect.poll(() => probe.count("from a neighbour")).toBe(1);
    // A claim ends with its guest.
    lab.sites.ip("delta", [`link del ${moved.card}`]);
    await lab.order("delta", { claims: [] });
    await web.probe.reach(client.ip);
  });

  it("the claim of a tied host means that the guest is in the LAN", async () => {
    // Gamma's link with beta carries only claims.
    const home = await addGuest("beta", 104);
    await lab.order("beta", { claims: [claimOf(home, 1)] });
    await web.probe.reach(home.ip);
    await db.probe.reach(home.ip);
    expect(await broadcasts([client, web, db, home])).toEqual([3]);
  });

  it("a link passes a limited number of broadcasts", async () => {
    const startMs = performance.now();
    for (let sent = 0; sent < 5 * FLOODS_PER_SECOND; sent++) {
      nested.probe.send("storm", EVERYONE);
      if (sent % 50 === 0) await new Promise(setImmediate);
    }
    await nested.probe.reach(client.ip);
    const seconds = (performance.now() - startMs) / 1_000;
    expect(client.probe.count("storm")).toBeGreaterThan(0);
    expect(client.probe.count("storm")).toBeLessThanOrEqual((1 + seconds) * FLOODS_PER_SECOND);
    await expect.poll(() => lab.report("gamma", "alpha")?.counts.floodFrames).toBeGreaterThan(0);
  });

  it("the other tied host stands in for one that is lost, and no broadcast arrives twice afterwards", async () => {
    lab.sites.ip("alpha", ["link set eth0 down"]);
    await expect.poll(() => lab.report("gamma", "beta")?.state).toBe("up");
    await client.probe.reach(web.ip);
    expect(await broadcasts([client, web, nested, db])).toEqual([3]);
    lab.sites.ip("alpha", ["link set eth0 up"]);
    await lab.link("alpha", "gamma");
    expect(lab.report("gamma", "alpha")?.state).toBe("standby");
    expect(await broadcasts([client, web, nested, db])).toEqual([3]);
  });

  it("a host with another key gets no link", async () => {
    const keys = [randomBytes(32).toString("hex"), randomBytes(32).toString("hex")] as const;
    const before = lab.report("gamma", "delta")?.sinceMs;
    await expect(lab.link("delta", "gamma", keys)).rejects.toThrow();
    await db.probe.reach(web.ip);
    expect(lab.report("gamma", "delta")?.sinceMs).toBe(before);
  });

  it("a host that has left the network can send nothing into it", async () => {
    for (const host of ["alpha", "beta", "gamma"])
      await lab.order(host, { admitted: ["alpha", "beta", "gamma"] });
    db.probe.send("stranger", EVERYONE);
    await expect(lab.link("delta", "gamma")).rejects.toThrow("not in the network");
    db.probe.send("stranger", EVERYONE);
    await web.probe.reach(client.ip);
    expect([client.probe.count("stranger"), web.probe.count("stranger")]).toEqual([0, 0]);
    await lab.forwarding("delta", 0);
  });

  it.each([
    ["a record that is too large", Buffer.from([RECORD.frame, 0xff, 0xff, 0xff])],
    ["half a claim", record(RECORD.claim, Buffer.alloc(7))],
    ["half a release", record(RECORD.release, Buffer.alloc(2))],
  ])("%s ends its link and no other", async (_, bytes) => {
    await lab.order("gamma", { admitted: HOSTS });
    const key = randomBytes(32).toString("hex");
    const [dialled, accepted] = await lab.connect("delta", "gamma");
    const { linked } = await lab.handOver("gamma", { peer: "delta", key, isClient: false }, accepted);
    const { socket } = await secure(dialled, { key, isClient: true, isTied: false });
    await linked;
    const harmless = [
      record(200, Buffer.alloc(9)),
      record(RECORD.frame),
      record(RECORD.pong),
      record(RECORD.ping),
    ];
    socket.resume().write(Buffer.concat([...harmless, bytes]));
    await new Promise((resolve) => socket.once("close", resolve));
    await client.probe.reach(web.ip);
  });

  it("a link ends when its tap is deleted", async () => {
    await lab.link("delta", "gamma");
    await lab.forwarding("delta", 1);
    const [tap] = /sj-\w+(?=.* forwarding)/.exec(lab.sites.run("delta", ["bridge", "link"]))!;
    lab.sites.ip("delta", [`link del ${tap}`]);
    await expect.poll(() => lab.report("gamma", "delta")).toBeUndefined();
    expect(isRunning(lab.switchPid("delta"))).toBe(true);
  });

  it("the switch process ends when its folder is removed, and leaves no tap", async () => {
    const pid = lab.switchPid("gamma");
    rmSync(switchFolder(lab.dataDir("gamma")), { recursive: true });
    await expect.poll(() => isRunning(pid)).toBe(false);
    await expect.poll(() => lab.sites.run("gamma", ["ip", "link"])).not.toContain("sj-");
  });
});
