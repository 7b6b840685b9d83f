/** Tests the questions with which one host reads what only another one knows, over a network in memory. */

import { expect, test } from "vitest";
import { Dispatcher } from "../../../../node/api/dispatch.ts";
import { VmsInUse } from "../../../../node/api/drain/vms-in-use.ts";
import type { ApiHandlers, ReadableMethod } from "../../../../node/contract/api.ts";
import { answerReading, FarReader } from "../../../../node/control/commands/far-reading.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { handlersOf } from "../../api/test-daemon.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

const TIMEOUT_MS = 10_000;

/** Starts beta, which has these handlers, and returns how alpha asks it. */
async function askBeta(handlers: Partial<ApiHandlers>) {
  const hub = new MemoryHub();
  const [alpha, beta] = [hub.join("alpha"), hub.join("beta")];
  const audited: unknown[] = [];
  const audit = { begin: (asked: object) => () => void audited.push(asked) };
  const dispatcher = new Dispatcher({ handlers: handlersOf(handlers), log: NO_LOG, audit });
  const signal = new AbortController().signal;
  await answerReading(beta, { dispatcher, nameOf: (host) => host, signal });
  await Promise.all([alpha.start(), beta.start()]);
  const connection = await alpha.dial("/memory/beta/p2p/beta");
  const reader = new FarReader({
    links: { connect: async () => connection, existing: () => undefined },
    nameOf: (host) => host,
  });
  const read = (method: string, params = {}): Promise<unknown> =>
    reader.read("beta", { method: method as ReadableMethod, params }, TIMEOUT_MS);
  const data = () => ({ status: { transfers: async () => ({ read: [] }) } });
  const deps = { self: "alpha", reader, data, peers: { nameOf: String } };
  const endedByMove = () => new VmsInUse(deps as never).endedByMove({ domain: "id-1", name: "web" }, "beta");
  return { read, audited, connection, endedByMove };
}

test("the other host's answer or error arrives as it was given", async () => {
  const { read } = await askBeta({
    history: ({ domain }, { caller }) => {
      if (domain !== "id-1") throw new NodeError("DOMAIN_UNKNOWN", { query: domain });
      return [{ generation: 1, host: "beta", hostName: `for ${caller.kind} ${caller.name}` }];
    },
  });
  const row = { generation: 1, host: "beta", hostName: "for host alpha" };
  expect(await read("history", { domain: "id-1" })).toEqual([row]);
  await expect(read("history", { domain: "id-2" })).rejects.toMatchObject({
    code: "DOMAIN_UNKNOWN",
    remedy: expect.stringContaining("sojourn list"),
  });
});

test("no question changes anything", async () => {
  const called: string[] = [];
  const note = (method: string) => async () => void called.push(method) as never;
  const changing = ["stop", "destroy", "purge", "migrate", "recover", "leave", "stop-daemon", "token-create"];
  const { read, audited } = await askBeta(Object.fromEntries(changing.map((name) => [name, note(name)])));
  for (const method of changing) {
    await expect(read(method, { domain: "web" }), method).rejects.toMatchObject({ code: "PEER_UNREACHABLE" });
  }
  expect({ called, audited }).toEqual({ called: [], audited: [] });
});

test("a host that asks without end is refused for a while", async () => {
  const { read } = await askBeta({ events: () => [] });
  const answers = await Promise.allSettled(Array.from({ length: 150 }, () => read("events")));
  const refused = answers.filter(({ status }) => status === "rejected");
  expect(refused.length).toBeGreaterThan(0);
  expect(refused[0]).toMatchObject({ reason: { code: "CONTROL_TOO_MANY_REQUESTS" } });
  expect(answers.length - refused.length).toBeGreaterThanOrEqual(100);
});

test("a host gets fewer plans than other answers, because all hosts are asked for each", async () => {
  const { read } = await askBeta({ plan: () => [] });
  const answers = await Promise.allSettled(Array.from({ length: 50 }, () => read("plan", { domain: "web" })));
  const answered = answers.filter(({ status }) => status === "fulfilled").length;
  expect(answered).toBeGreaterThanOrEqual(20);
  expect(answered).toBeLessThan(50);
});

test("a lost answer does not mean that no backup runs there", async () => {
  const { endedByMove, connection } = await askBeta({ "vms-in-use": () => ({ domains: ["id-1"] }) });
  expect(await endedByMove()).toBe("a backup, export or test boot of web on beta");
  await connection.close();
  await expect(endedByMove()).rejects.toMatchObject({ code: "PEER_UNREACHABLE" });
});

test("requests to 200 hosts dial only a few of them at a time", async () => {
  const dials = { open: 0, most: 0, all: 0 };
  const connect = async (): Promise<never> => {
    dials.all += 1;
    dials.most = Math.max(dials.most, ++dials.open);
    await new Promise(setImmediate);
    dials.open -= 1;
    throw new Error("refused");
  };
  const reader = new FarReader({ links: { connect, existing: () => undefined }, nameOf: (host) => host });
  const ask = (_: unknown, number: number) =>
    reader.read(`host-${number}`, { method: "health", params: {} }, 60_000);
  await Promise.allSettled(Array.from({ length: 200 }, ask));
  expect(dials).toEqual({ open: 0, most: 8, all: 200 });
});
