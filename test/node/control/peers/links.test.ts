/** Tests `Links`, which keeps one control connection with each host. */

import { expect, it } from "vitest";
import { Links } from "../../../../node/control/peers/links.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import type { KeyedNetwork } from "../../../../node/transport/key-ring.ts";

it("no host is dialled for a caller that has already given up", async () => {
  // If such a dial failed, no caller would handle its error, and that would end the process.
  const dialled: string[] = [];
  const network: Partial<KeyedNetwork> = {
    onConnection: () => undefined,
    connections: () => [],
    dial: async (address) => {
      dialled.push(address);
      throw new Error("refused");
    },
  };
  const links = new Links({ network: network as KeyedNetwork, clock: systemClock }, { dialTimeoutMs: 1000 });
  links.setAddresses("B", ["/ip4/127.0.0.1/tcp/1"]);
  await expect(links.connect("B", "/x", AbortSignal.abort(new Error("late")))).rejects.toThrow("late");
  expect(dialled).toEqual([]);
});
