/** Tests the methods that a host forwards because their contract says so. */

import { once } from "node:events";
import { afterEach, beforeEach, expect, onTestFinished, test, vi } from "vitest";
import type { ApiHandlers } from "../../../../node/contract/api.ts";
import { API_METHODS, isForwardedByContract, methodOf } from "../../../../node/contract/methods.ts";
import { decodeJson, encodeJson } from "../../../../node/control/peers/request.ts";
import { controlError } from "../../../../node/errors/control-errors.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { CommandHosts } from "./hosts.ts";

let hosts: CommandHosts;
beforeEach(() => {
  hosts = new CommandHosts();
});
afterEach(() => hosts[Symbol.dispose]());

const DONE = { domain: "id-of-web", name: "web", state: "shutoff" } as const;
const away =
  (host: string, more = {}) =>
  () =>
    Promise.reject(new NodeError("DOMAIN_ELSEWHERE", { domain: "web", host, ...more }));
const everyMethod = (handler: () => unknown) =>
  Object.fromEntries(API_METHODS.map((method) => [method, handler]));

/** web is on beta. Unless `here` says otherwise, alpha's handlers refuse every call for that reason. */
async function stage(there: Partial<ApiHandlers>, here: Partial<ApiHandlers> = {}) {
  const beta = await hosts.start("beta", { handlers: there });
  const handlers = { ...everyMethod(away("beta")), ...here };
  const alpha = await hosts.start("alpha", { placed: { web: "beta" }, handlers });
  await beta.allow(alpha, ["admin"]);
  return { alpha, beta };
}

test("the methods that a host takes from another one without --admin are those of 0.6.0", () => {
  const plain = API_METHODS.filter((method) => methodOf(method).forwarded?.needs.includes("admin") === false);
  expect(plain.toSorted().join(" ")).toBe(
    "bandwidth cancel drained end-try maintain-order maintenance migrate start stop try try-every",
  );
});

test("no host can decide who may do what on another one", () => {
  // `allow-folder` names no host, and whoever may run it can back up into any folder anyway.
  const local =
    /^(?:allow(?!-folder)|disallow|invite|join|revoke|operate|rotate-secret|page-link|token-|session-|stop-daemon)/;
  expect(API_METHODS.filter((method) => local.test(method) && methodOf(method).forwarded)).toEqual([]);
});

test.each(API_METHODS.filter(isForwardedByContract))("%s is refused without --admin", async (method) => {
  let calls = 0;
  const { alpha, beta } = await stage(everyMethod(() => calls++));
  await beta.allow(alpha, ["start", "stop", "migrate", "cancel", "maintain"]);
  await expect(
    alpha.sender.send("beta", { method, params: { domain: "web" }, by: "anna" }),
  ).rejects.toMatchObject({
    code: "COMMANDS_NOT_TAKEN",
    remedy: "`sojourn allow alpha --admin` on beta allows it; or run this on beta",
  });
  expect(calls).toBe(0);
});

test("a command goes to the VM's host, and both audit logs have it", async () => {
  const { alpha, beta } = await stage({ destroy: () => DONE });
  const told: unknown[] = [];
  const onForwarded = (host: unknown) => told.push(host);
  expect(await alpha.call("destroy", { domain: "web" }, { onForwarded })).toEqual({ result: DONE });
  expect(told).toEqual([{ host: "beta", hostName: "beta" }]);
  const entry = { change: "destroy", domain: "web", result: "done" };
  expect(alpha.audited).toMatchObject([{ ...entry, from: "local", parameters: { onHost: "beta" } }]);
  expect(beta.audited).toMatchObject([{ ...entry, caller: { kind: "host", name: "alpha", user: "anna" } }]);
});

test.each([
  ["purge", {}],
  ["remove-left-over", {}],
  ["recover", { adopt: { reason: "it has burnt" } }],
])("%s reaches another host only if the user names that host", async (method, params) => {
  let calls = 0;
  const { alpha } = await stage(everyMethod(() => calls++));
  expect(await alpha.call(method, { domain: "web", ...params })).toMatchObject({
    error: { code: "DOMAIN_ELSEWHERE" },
  });
  expect(calls).toBe(0);
  await alpha.call(method, { domain: "web", ...params, onHost: "beta" });
  expect(calls).toBe(1);
});

test("a new command for a host that is down is refused at once", async () => {
  const { alpha } = await stage({});
  const continuing = ["read-stream", "write-stream"];
  for (const method of API_METHODS.filter(isForwardedByContract).filter(
    (each) => !continuing.includes(each),
  )) {
    const sent = alpha.sender.send("gamma", { method, params: {}, by: "anna" });
    await expect(sent, method).rejects.toMatchObject({ code: "PEER_UNREACHABLE" });
  }
});

test("a command that has a meaning on this host stays here", async () => {
  const result = { domain: "id-of-web", name: "web", acknowledged: [] };
  const { alpha, beta } = await stage({}, { acknowledge: () => result });
  expect(await alpha.call("acknowledge", { domain: "web" })).toEqual({ result });
  expect(beta.audited).toEqual([]);
});

test("the refusal for a VM on a dead host keeps its remedy", async () => {
  const { alpha } = await stage({}, { destroy: away("beta", { isLost: true }) });
  expect(await alpha.call("destroy", { domain: "web" })).toMatchObject({
    error: { remedy: expect.stringContaining("sojourn recover web") },
  });
});

test("neither a token nor another host can name a host, and a command is not passed on", async () => {
  const { alpha, beta } = await stage({});
  const host = { kind: "host", host: "gamma", name: "gamma" } as const;
  for (const caller of [host, { kind: "token", name: "ci" } as const]) {
    expect(await alpha.call("purge", { domain: "web", onHost: "beta" }, { caller })).toMatchObject({
      error: { code: "CONTROL_BAD_PARAMS" },
    });
  }
  expect(await alpha.call("destroy", { domain: "web" }, { caller: host })).toMatchObject({
    error: { code: "DOMAIN_ELSEWHERE" },
  });
  expect(beta.audited).toEqual([]);
});

test("the other host's error says where it has happened", async () => {
  const { alpha } = await stage({
    set: () => Promise.reject(new NodeError("USAGE", { reason: "/srv/a is missing" })),
  });
  expect(await alpha.call("set", { domain: "web", cpus: 2 })).toMatchObject({
    error: { code: "USAGE", message: "on beta: /srv/a is missing" },
  });
});

test.each(["its link is cut", "the other daemon is killed"])(
  "a command is carried out once if %s",
  async (fault) => {
    const [begun, ended] = [Promise.withResolvers<void>(), Promise.withResolvers<typeof DONE>()];
    let calls = 0;
    const { alpha, beta } = await stage({
      destroy: () => {
        calls++;
        begun.resolve();
        return ended.promise;
      },
    });
    const answer = alpha.call("destroy", { domain: "web" });
    await begun.promise;
    if (fault !== "its link is cut") await beta.restart();
    alpha.cut();
    ended.resolve(DONE);
    expect(await answer).toMatchObject(
      fault === "its link is cut" ? { result: DONE } : { error: { code: "COMMAND_UNANSWERED" } },
    );
    expect(calls).toBe(1);
  },
);

test.each([false, true])(
  "the other host's handler notices Ctrl-C, and both audit logs get its result (link cut: %s)",
  async (isCut) => {
    const begun = Promise.withResolvers<void>();
    const { alpha, beta } = await stage({
      destroy: async (_, { signal }) => {
        begun.resolve();
        await once(signal, "abort");
        return DONE;
      },
    });
    const user = new AbortController();
    const answer = alpha.call("destroy", { domain: "web" }, { signal: user.signal });
    await begun.promise;
    if (isCut) alpha.cut();
    user.abort();
    await answer;
    await expect
      .poll(() => [...alpha.audited, ...beta.audited].map(({ result }) => result), { timeout: 10_000 })
      .toEqual(["done", "done"]);
  },
);

test("if the asking daemon is killed, the other host's handler notices after a minute that its user has gone", async () => {
  const begun = Promise.withResolvers<AbortSignal>();
  const { alpha } = await stage({
    destroy: (_, { signal }) => {
      begun.resolve(signal);
      return once(signal, "abort").then(() => DONE);
    },
  });
  const answer = alpha.call("destroy", { domain: "web" });
  const signal = await begun.promise;
  vi.useFakeTimers({ toFake: ["setTimeout"] });
  onTestFinished(() => void vi.useRealTimers());
  alpha.sender.stop();
  alpha.cut();
  expect(await answer).toMatchObject({ error: { code: "COMMAND_UNANSWERED" } });
  await vi.advanceTimersByTimeAsync(59_000);
  expect(signal.aborted).toBe(false);
  await vi.advanceTimersByTimeAsync(2_000);
  expect(signal.aborted).toBe(true);
});

test("a command takes two round trips, and a console's keys take one", async () => {
  const { alpha, beta } = await stage({ destroy: () => DONE, "write-stream": () => ({}) });
  const { handler } = beta;
  let requests = 0;
  beta.handler = (...opened) => {
    requests++;
    return handler(...opened);
  };
  await alpha.call("destroy", { domain: "web" });
  expect(requests).toBe(2);
  expect(await alpha.call("write-stream", { id: crypto.randomUUID(), offset: 0, onHost: "beta" })).toEqual({
    result: {},
  });
  expect(requests).toBe(3);
});

test("a question whose event a cut link has swallowed is asked again", async () => {
  const answered = Promise.withResolvers<void>();
  const opened = { domain: "id-of-web", name: "web" };
  const { alpha } = await stage({
    console: async (_, { emit }) => {
      alpha.cut();
      emit(opened);
      await answered.promise;
      return opened;
    },
  });
  const params = { id: crypto.randomUUID(), domain: "web" };
  expect(await alpha.call("console", params, { emit: () => answered.resolve() })).toEqual({ result: opened });
});

test("a host of 0.6.0 cannot read the command, and the user is told to update it", async () => {
  const { alpha, beta } = await stage({});
  const error = controlError({ code: "CONTROL_BAD_REQUEST", reason: "method: invalid option" }).toBody();
  beta.handler = async (channel) => {
    for await (const frame of channel.frames()) {
      const { ask } = decodeJson(frame) as { ask: string };
      await channel.send(
        encodeJson(ask === "ticket" ? { say: "ticket", ticket: "1" } : { say: "error", error }),
      );
    }
  };
  expect(await alpha.call("destroy", { domain: "web" })).toMatchObject({
    error: { code: "COMMAND_TOO_NEW", remedy: "update Sojourn on beta; or run this on beta" },
  });
});
