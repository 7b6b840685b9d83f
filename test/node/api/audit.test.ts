import { userInfo } from "node:os";
import { expect, test } from "vitest";
import { clusterHandlers } from "../../../node/api/cluster/cluster-methods.ts";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { Dispatcher, type DispatcherDeps } from "../../../node/api/dispatch.ts";
import { Changes } from "../../../node/api/events/changes.ts";
import { ClusterHealth } from "../../../node/api/health/cluster-health.ts";
import { migrationHandlers } from "../../../node/api/migrations/migration-methods.ts";
import type { ApiMethod, AuditEntry, Caller } from "../../../node/contract/api.ts";
import { callerName } from "../../../node/contract/caller-name.ts";
import { ApiError, controlError } from "../../../node/errors/control-errors.ts";
import { CheckedClient } from "../../../testnet/harness/checked-client.ts";
import { hopReport, hostInfo } from "./samples.ts";
import { handlersOf, startTestDaemon } from "./test-daemon.ts";

const LAST = { last: 100 };
const started = { domain: "id-1", name: "web", state: "running" } as const;

test("the audit log records a change with its result and the user whom the kernel reports", async () => {
  await using daemon = await startTestDaemon({ start: () => started, info: () => hostInfo });
  const client = await CheckedClient.connect(daemon);
  await client.call("info", {});
  await client.call("start", { domain: "id-1" });
  await client.close();
  const { username, uid } = userInfo();
  expect(await daemon.audit.read(LAST)).toEqual([
    {
      at: expect.stringMatching(/^\d{4}-\d\d-\d\dT/),
      caller: expect.objectContaining({ kind: "user", name: username, uid }),
      from: "local",
      change: "start",
      domain: "web",
      domainId: "id-1",
      result: "done",
      durationMs: expect.any(Number),
    },
  ]);
});

test("the audit log records a failed change with its error, also one with wrong parameters", async () => {
  const error = new ApiError({ code: "HOST_DEAD", message: "beta is dead", exitCode: 1 });
  await using daemon = await startTestDaemon({ migrate: () => Promise.reject(error) });
  const client = await CheckedClient.connect(daemon);
  await expect(client.call("migrate", { domain: "web", to: "beta" })).rejects.toThrow();
  await expect(client.call("start", { domain: "", x: "y" } as { domain: string })).rejects.toThrow();
  await client.close();
  expect(await daemon.audit.read(LAST)).toMatchObject([
    {
      change: "migrate",
      domain: "web",
      parameters: { to: "beta" },
      result: "failed",
      error: { code: "HOST_DEAD" },
    },
    { change: "start", result: "failed", error: { code: "CONTROL_BAD_PARAMS" } },
  ]);
});

test("the audit log records the result of a change whose client has disconnected", async () => {
  const entered = Promise.withResolvers<void>();
  const work = Promise.withResolvers<typeof hopReport>();
  await using daemon = await startTestDaemon({
    migrate: (_, { signal }) => {
      signal.addEventListener("abort", () => work.resolve(hopReport));
      entered.resolve();
      return work.promise;
    },
  });
  const client = await CheckedClient.connect(daemon);
  const call = client.call("migrate", { domain: "web", to: "beta" }).catch(() => undefined);
  await entered.promise;
  await client.close();
  await Promise.all([call, work.promise]);
  await expect.poll(() => daemon.audit.read(LAST)).toMatchObject([{ change: "migrate", result: "done" }]);
});

test("the audit log contains no secrets, and only the beginning of a long text", async () => {
  const vbds = Array.from({ length: 4 }, (_, index) => ({ name: `d${index}`, path: `/${"x".repeat(2000)}` }));
  const entries = await entriesOf([
    ["join", { token: "a-secret-token" }],
    ["withdraw", { invitation: "a-secret-token".repeat(10) }],
    [
      "create",
      { name: "web", hypervisor: "wasm", memoryBytes: 65_536, config: '{"password":"secret"}', vbds },
    ],
  ]);
  expect(entries.map(({ change }) => change)).toEqual(["join", "withdraw", "create"]);
  expect(entries[2]).toMatchObject({ domain: "web", parameters: { hypervisor: "wasm" } });
  expect(JSON.stringify(entries)).not.toContain("secret");
  expect(JSON.stringify(entries).length).toBeLessThan(3000);
});

test("a command that a token may not give does not reach its handler, and the audit log records it", async () => {
  const caller: Caller = { kind: "token", name: "grafana" };
  const permit = (method: ApiMethod): void => {
    throw controlError({ code: "CONTROL_UNKNOWN_METHOD", method });
  };
  const entries = await entriesOf([["stop", { domain: "web" }]], { caller, permit });
  expect(entries).toMatchObject([
    { caller, change: "stop", result: "failed", error: { code: "CONTROL_UNKNOWN_METHOD" } },
  ]);
});

test("a caller from the network can ask only for a limited number of changes, and a user of this host for any", async () => {
  const calls = Array.from({ length: 5100 }, () => ["put-away", { domain: "web" }] as const);
  const token: Caller = { kind: "token", name: "night-shift" };
  const codes = async (client: { caller?: Caller; from: string }) =>
    (await entriesOf(calls, client)).map(({ error }) => error?.code);
  expect(await codes({ caller: token, from: "10.0.0.5" })).toContain("CONTROL_TOO_MANY_REQUESTS");
  expect(await codes({ from: "local" })).not.toContain("CONTROL_TOO_MANY_REQUESTS");
});

test("an invitation is stored with the name of the caller who made it", async () => {
  const requests: unknown[] = [];
  const invite = async (request: object) => {
    requests.push(request);
    return { token: "T", expiresAtMs: 0, isLocal: false };
  };
  const eventLog = { changes: new Changes() };
  const deps = { cluster: { id: "c" }, hostCluster: { invite }, eventLog } as unknown as ApiDeps;
  const call = { caller: { kind: "token", name: "ci" }, emit() {}, signal: AbortSignal.timeout(1) } as const;
  await clusterHandlers(deps, new ClusterHealth(deps)).invite({}, call);
  expect(requests).toMatchObject([{ madeBy: "token ci" }]);
});

test("an adoption is recorded under the caller's name, not under the name that the client sends", async () => {
  const requests: unknown[] = [];
  const recovery = { recover: async (...request: unknown[]) => requests.push(request) };
  const { recover } = migrationHandlers({ recovery } as unknown as ApiDeps);
  const caller: Caller = { kind: "user", uid: 0, name: "root", login: "anna" };
  const call = { caller, emit: () => undefined, signal: new AbortController().signal };
  await recover({ domain: "web", adopt: { reason: "B burnt down", user: "somebody" } }, call);
  expect(requests).toEqual([["web", { adopt: { reason: "B burnt down", user: callerName(caller) } }]]);
  expect(callerName(caller)).toBe("root (anna)");
});

/**
 * Makes these calls, and returns the entries that they leave in the audit log. Every call fails, because no method
 * has a handler.
 */
async function entriesOf(
  calls: readonly (readonly [method: ApiMethod, params: unknown])[],
  client: { caller?: Caller; from?: string; permit?: (method: ApiMethod) => void } = {},
): Promise<AuditEntry[]> {
  const entries: AuditEntry[] = [];
  const audit: DispatcherDeps["audit"] = {
    begin: (asked) => (ending) => void entries.push({ ...asked, ...ending }),
  };
  const dispatcher = new Dispatcher({ handlers: handlersOf({}), log: { error() {} }, audit });
  for (const [method, params] of calls) {
    const { signal } = new AbortController();
    const caller: Caller = { kind: "user", name: "root" };
    const given = { caller, from: "192.0.2.7", emit: () => undefined, signal, ...client };
    expect(await dispatcher.answer({ method, params }, given)).toHaveProperty("error");
  }
  return entries;
}
