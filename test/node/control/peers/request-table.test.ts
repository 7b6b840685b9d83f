/** Tests the requests that a table describes, over real networks on loopback. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { z } from "zod";
import { answerOn, askHost, HostRefusal } from "../../../../node/control/peers/request.ts";
import { askerOf, NoAnswer, serveTable } from "../../../../node/control/peers/request-table.ts";
import { RECOVERY_PROTOCOL, RecoveryAsker } from "../../../../node/control/recovery/requests.ts";
import { type GossipHost, GossipHosts } from "./gossip-hosts.ts";

const protocol = RECOVERY_PROTOCOL;
const TABLE = {
  protocol,
  rows: { double: { params: { value: z.int() }, answer: z.int() }, greet: { params: {}, answer: NoAnswer } },
};

const all = new GossipHosts();
const { signal } = new AbortController();
let alpha: GossipHost;
let beta: GossipHost;

beforeEach(async () => {
  [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  alpha.meet([beta]);
});
afterEach(() => all.stop());

test("a handler gets its parameters and the peer, and never a request that its row does not allow", async () => {
  const calls: unknown[] = [];
  await serveTable(beta.network, TABLE, {
    double: async ({ value }) => 2 * value,
    greet: async (...given) => void calls.push(given),
  });
  const send = (question: object) => askHost(alpha.links, { host: beta.id, protocol }, question, signal);
  expect(await send({ ask: "double", value: 2 })).toBe(4);
  expect(await send({ ask: "greet" })).toBeNull();
  for (const wrong of [{}, { ask: "toString" }, { ask: "double", value: "2" }, { ask: "greet", value: 2 }])
    await expect(send(wrong)).rejects.toThrow(HostRefusal);
  expect(calls).toEqual([[{}, alpha.id]]);
});

test("a request travels as its name beside its parameters, and its answer is checked", async () => {
  const heard: string[] = [];
  await answerOn(beta.network, { protocol, question: z.unknown() }, async (_, question) => {
    heard.push(JSON.stringify(question));
    return "4";
  });
  const asked = askerOf(alpha.links, TABLE)(beta.id, "double", { value: 2 }, signal);
  await expect(asked).rejects.toThrow(z.ZodError);
  expect(heard).toEqual(['{"ask":"double","value":2}']);
});

test("an answer about the owners of VMs must have one entry for each VM", async () => {
  await answerOn(beta.network, { protocol, question: z.unknown() }, async () => [null]);
  const asker = new RecoveryAsker(alpha.links);
  expect(await asker.claims(beta.id, ["a"], signal)).toEqual([undefined]);
  await expect(asker.claims(beta.id, ["a", "b"], signal)).rejects.toThrow("for 1 of 2 VMs");
});
