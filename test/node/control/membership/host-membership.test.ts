/** Tests how hosts find out which others are alive, over real networks on loopback. */

import { afterEach, expect, it } from "vitest";
import { MEMBERSHIP_PROTOCOL } from "../../../../protocol/membership/limits.ts";
import { MemoryStore } from "../../../storage/metadata/memory-metadata.ts";
import { type GossipHost, GossipHosts } from "../peers/gossip-hosts.ts";

const all = new GossipHosts();
afterEach(() => all.stop());

async function met(count: number): Promise<GossipHost[]> {
  const hosts = await all.make(count);
  await Promise.all(hosts.map((host) => host.start(hosts)));
  await Promise.all(
    hosts.flatMap((host) =>
      hosts.filter((other) => other !== host).map((other) => sees(host, other, "alive")),
    ),
  );
  return hosts;
}

function sees(host: GossipHost, other: GossipHost, status: string): Promise<void> {
  return host.until(() => host.membership.statusOf(other.id) === status, `${other.name} is ${status}`);
}

it("hosts that know each other's addresses learn who is alive, and each host's name and free space", async () => {
  const [alpha, beta, gamma] = await met(3);
  const view = alpha!.membership.view(gamma!.id);
  expect(view).toMatchObject({ name: "host-2", status: "alive", freeBytes: 1 << 30, accusers: [] });
  expect(beta!.membership.active().sort()).toEqual([alpha!.id, gamma!.id].sort());
});

it("a host that cannot store its incarnation, as on a full disk, joins all the same", async () => {
  const [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  await all.removeFolder();
  await Promise.all([alpha.start([alpha, beta]), beta.start([alpha, beta])]);
  await sees(beta, alpha, "alive");
  expect(JSON.stringify(alpha.lines)).toContain("could not be saved");
});

it("a crashed host is dead to all others, and after its restart alive under a higher incarnation", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  const before = alpha.membership.view(gamma.id)?.incarnation ?? 0;
  await gamma.stop();
  await Promise.all([sees(alpha, gamma, "dead"), sees(beta, gamma, "dead")]);
  const again = await all.again(gamma, new MemoryStore());
  for (const host of [alpha, beta]) host.meet([alpha, beta, again]);
  await again.start([alpha, beta, again]);
  await Promise.all([sees(alpha, again, "alive"), sees(beta, again, "alive")]);
  expect(alpha.membership.view(gamma.id)?.incarnation).toBeGreaterThan(before);
});

it.each([
  ["when its clock is set right while it runs", (ahead: GossipHost) => ahead.membership.announce()],
  [
    "when it restarts with the right time",
    async (ahead: GossipHost, other: GossipHost) => {
      await ahead.stop();
      const again = await all.again(ahead, new MemoryStore());
      other.meet([other, again]);
      await again.start([other, again]);
    },
  ],
])("a host whose clock was days ahead is seen as alive again %s", async (_, goOn) => {
  const [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  alpha.aheadMs = 3 * 24 * 3_600_000;
  await Promise.all([alpha.start([alpha, beta]), beta.start([alpha, beta])]);
  await beta.untilLogged(
    () => beta.offences().some(({ kind }) => kind === "future-dated"),
    "a record was of the future",
  );
  alpha.aheadMs = 0;
  await goOn(alpha, beta);
  await sees(beta, alpha, "alive");
});

it("a host that leaves is reported as left, and never as dead", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  const heard: (string | undefined)[] = [];
  alpha.membership.onChange(({ host, to }) => {
    if (host === gamma.id) heard.push(to);
  });
  await gamma.membership.leave();
  await Promise.all([sees(alpha, gamma, "left"), sees(beta, gamma, "left")]);
  expect(heard).toEqual(["left"]);
});

it("a host that is no longer a member is forgotten, and its messages are refused", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  alpha.meet([alpha, beta]);
  expect(alpha.membership.view(gamma.id)).toBeUndefined();
  const connection = await gamma.links.connect(alpha.id, MEMBERSHIP_PROTOCOL);
  const channel = await connection.open(MEMBERSHIP_PROTOCOL);
  await expect(channel.frames().next()).rejects.toMatchObject({ code: "NETWORK_LOST" });
  expect(alpha.membership.view(gamma.id)).toBeUndefined();
});

it("a host that sends an invalid membership message loses its channel, and is named in the log", async () => {
  const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
  const connection = await beta.links.connect(alpha.id, MEMBERSHIP_PROTOCOL);
  const channel = await connection.open(MEMBERSHIP_PROTOCOL);
  await channel.send(new Uint8Array([0, 4, 255, 255, 255]));
  await expect(channel.frames().next()).rejects.toMatchObject({ code: "NETWORK_LOST" });
  expect(alpha.offences()).toMatchObject([{ about: "membership", offender: beta.id, kind: "malformed" }]);
  expect(alpha.membership.statusOf(beta.id)).not.toBe("dead");
});
