/** Tests under which names this host knows the others, which have chosen their names themselves. */

import { expect, test } from "vitest";
import { Links } from "../../../../node/control/peers/links.ts";
import { Peers } from "../../../../node/control/peers/peers.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import type { KeyedNetwork } from "../../../../node/transport/key-ring.ts";

const [BETA, GAMMA] = ["B", "C"].map((letter) => `12D3KooW${letter.repeat(44)}`) as [string, string];

/** Returns this host's view of gamma, which calls itself `name`: first in the member list, then by gossip. */
function known(name: string): Peers[] {
  const network = { onConnection: () => undefined, connections: () => [] } as Partial<KeyedNetwork>;
  const listed = (host: string, called: string) => ({
    host,
    name: called,
    addresses: { control: [], data: [] },
  });
  return ["list", "gossip"].map((by) => {
    const links = new Links(
      { network: network as KeyedNetwork, clock: systemClock },
      { dialTimeoutMs: 1000 },
    );
    const peers = new Peers({ links, clock: systemClock, log: NO_LOG });
    peers.setMembers([listed(BETA, "beta"), listed(GAMMA, by === "list" ? name : "gamma")]);
    if (by === "gossip") peers.learn(GAMMA, { name, addresses: [] });
    return peers;
  });
}

test.each(["Rack 3", "$(run)", "東京", "-x", "gamma; run"])(
  "a host may be called %s, as in every released version",
  (name) => {
    for (const peers of known(name)) {
      expect(peers.nameOf(GAMMA)).toBe(name);
      expect(peers.find(name).host).toBe(GAMMA);
    }
  },
);

test.each([BETA, "x`, then `run", "two\nlines"])("a host that calls itself %j is shown by its id", (name) => {
  for (const peers of known(name)) {
    expect(peers.nameOf(GAMMA)).toBe(GAMMA);
    expect(peers.find(GAMMA).host).toBe(GAMMA);
    expect(peers.find(BETA).host).toBe(BETA);
  }
});
