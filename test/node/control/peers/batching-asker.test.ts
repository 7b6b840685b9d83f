/** Tests that a plan's requests to one host travel together, over a real network on loopback. */

import { afterEach, expect, test, vi } from "vitest";
import { BatchingAsker } from "../../../../node/control/peers/batching-asker.ts";
import { type HostAnswers, HostAsker, serveRequests } from "../../../../node/control/peers/host-requests.ts";
import type { Candidate, Probe } from "../../../../node/ipc/data-side.ts";
import { HOSTS_PROTOCOL } from "../../../../protocol/limits.ts";
import { type GossipHost, GossipHosts } from "./gossip-hosts.ts";

const all = new GossipHosts();
afterEach(() => all.stop());

const NEVER = new AbortController().signal;

function candidate(generation: number, config = "{}"): Candidate {
  const domain = { id: "web", name: "web", hypervisor: "wasm", memoryBytes: 1, config, vbds: [] };
  return { domain, generation, bytesNeeded: 0 };
}

async function askersOf(answer: (candidate: Candidate) => Probe) {
  const [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  alpha.meet([beta]);
  await serveRequests(beta.network, { probe: async (asked, _) => answer(asked) } as HostAnswers);
  const messages = vi.spyOn(alpha.links, "connect");
  return {
    messages,
    batching: new BatchingAsker(alpha.links, beta.id),
    single: new HostAsker(alpha.links, beta.id),
  };
}

test("500 requests take one message, and an invalid one fails alone", async () => {
  const roomOf = (bytes: number): Probe => ({ copies: [], room: [{ pool: "memory", bytes, spareBytes: 9 }] });
  const { batching, single, messages } = await askersOf(({ generation }) => roomOf(generation));
  const numbers = Array.from({ length: 500 }, (_, index) => index - 1);
  const answers = await Promise.all(
    numbers.map((number) => batching.probe(candidate(number), NEVER).catch(() => "refused")),
  );
  expect(answers).toEqual(["refused", ...numbers.slice(1).map(roomOf)]);
  expect(messages.mock.calls.filter(([, protocol]) => protocol === HOSTS_PROTOCOL)).toHaveLength(1);
  expect(await single.probe(candidate(1), NEVER)).toEqual(roomOf(1));
});

test.each([
  ["requests", 10_000, 1],
  ["answers", 1, 4096],
])("%s that exceed one message all arrive", async (_, askedBytes, answeredBytes) => {
  const refusal = "x".repeat(answeredBytes);
  const { batching } = await askersOf(() => ({ refusal }));
  const asked = candidate(1, JSON.stringify({ note: "x".repeat(askedBytes) }));
  const answers = await Promise.all(Array.from({ length: 280 }, () => batching.probe(asked, NEVER)));
  expect(answers).toEqual(Array(280).fill({ refusal }));
});
