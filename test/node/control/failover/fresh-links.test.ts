import { expect, onTestFinished, test } from "vitest";
import { z } from "zod";
import { FreshLinks } from "../../../../node/control/failover/fresh-links.ts";
import { Links } from "../../../../node/control/peers/links.ts";
import { answerOn, askHost } from "../../../../node/control/peers/request.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { FAILOVER_PROTOCOL } from "../../../../protocol/limits.ts";
import { freePorts } from "../../../../testnet/harness/free-ports.ts";
import { LinkProxy } from "../../../../testnet/harness/link-proxy.ts";
import { Hosts } from "../../transport/hosts.ts";

const LEASE_MS = 20_000;

test("an ask on a connection that has stalled is answered on a new one, which replaces it", async () => {
  const hosts = new Hosts();
  onTestFinished(() => hosts.stop());
  const [owner, voter] = [await hosts.create({ role: "control" }), await hosts.create({ role: "control" })];
  await answerOn(voter, { protocol: FAILOVER_PROTOCOL, question: z.string() }, async () => "granted");
  await Promise.all([owner.start(), voter.start()]);
  const [address] = voter.addresses() as [string];
  const [port] = (await freePorts(1)) as [number];
  const cable = new LinkProxy({ port, targetPort: Number(/tcp\/(\d+)/.exec(address)![1]) });
  await cable.start();
  onTestFinished(() => cable.stop());
  const links = new Links({ network: owner, clock: systemClock }, { dialTimeoutMs: 10_000 });
  const fresh = new FreshLinks(links);
  const to = { host: voter.self, protocol: FAILOVER_PROTOCOL };
  const ask = (): Promise<unknown> =>
    fresh.ask(voter.self, LEASE_MS, () => askHost(links, to, "a lease", AbortSignal.timeout(LEASE_MS)));

  links.setAddresses(voter.self, [address.replace(/tcp\/\d+/, `tcp/${port}`)]);
  expect(await ask()).toBe("granted");
  const stalled = links.existing(voter.self, FAILOVER_PROTOCOL);
  await cable.stall();
  links.setAddresses(voter.self, [address]);
  expect(await ask()).toBe("granted");
  const working = links.existing(voter.self, FAILOVER_PROTOCOL);
  expect(working).not.toBe(stalled);

  expect(await ask()).toBe("granted");
  expect(links.existing(voter.self, FAILOVER_PROTOCOL)).toBe(working);
});
