import { describe, expect, onTestFinished, test, vi } from "vitest";
import type { Api, ApiCall, PlannedMove } from "../../../../node/contract/api.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { domainDetail, domainRow, hopReport, hostRows, progress, readyRestart } from "../samples.ts";
import { type Ask, startTestHttp, type TestHttp } from "./test-http.ts";

const operate = { role: "operate" } as const;
const post = (body: unknown): Ask => ({ ...operate, method: "POST", body });
const id = progress.migration;
const request = { domain: "web", to: "beta", generation: 3 };

/**
 * Starts an HTTP server for a daemon on which `web` can migrate to beta. The test decides when the migration ends.
 */
async function withMigration() {
  const begun: unknown[] = [];
  const cancelled: unknown[] = [];
  const ended = Promise.withResolvers<typeof hopReport>();
  const http: TestHttp = await startTestHttp({
    show: () => domainDetail,
    members: () => hostRows,
    migrate: (params, { emit }: ApiCall<"migrate">) => {
      if (params.generation === 2)
        throw new NodeError("GENERATION_PASSED", { domain: "web", asked: 2, generation: 3 });
      begun.push(params);
      http.migrations.note(domainRow.id, progress);
      emit(progress);
      return ended.promise;
    },
    migrations: () => http.migrations.all().map(({ changedAtMs: _, ...row }) => ({ ...row, name: "web" })),
    cancel: ({ domain }) => {
      cancelled.push(domain);
      http.migrations.failed(
        domain,
        new NodeError("MIGRATION_CANCELLED", { domain, host: "alpha", reason: "" }),
      );
      return { domain, name: "web", migration: id, hostName: "alpha" };
    },
  });
  return { http, begun, cancelled, ended };
}

describe("when a migration is requested over HTTP", () => {
  test("a migration that is requested twice begins once, and has its own URL", async () => {
    const { http, begun } = await withMigration();
    await using _ = http;
    const first = await http.ask("/api/v1/migrations", post(request));
    expect(first).toMatchObject({ status: 202, headers: { location: `/api/v1/migrations/${id}` } });
    expect(await http.ask("/api/v1/migrations", post(request))).toMatchObject({ status: 200, json: { id } });
    expect(begun).toEqual([{ ...request, anywhere: true }]);
    const { json } = await http.ask(first.headers.location!);
    expect(json).toMatchObject({ id, state: "running", domainIs: "at-source" });
    expect(await http.ask("/api/v1/migrations", post({ ...request, to: "gamma" }))).toMatchObject({
      status: 409,
      json: { code: "MIGRATION_BUSY" },
    });
  });

  test("a migration is refused if the domain has a newer generation than the request names", async () => {
    const { http, begun } = await withMigration();
    await using _ = http;
    const { status, json } = await http.ask("/api/v1/migrations", post({ ...request, generation: 2 }));
    expect({ status, json, begun }).toMatchObject({
      status: 409,
      json: { code: "GENERATION_PASSED" },
      begun: [],
    });
  });

  test("a migration is cancelled once, and not after the domain has arrived", async () => {
    const { http, cancelled } = await withMigration();
    await using _ = http;
    await http.ask("/api/v1/migrations", post(request));
    const cancel = () => http.ask(`/api/v1/migrations/${id}/cancel`, post({}));
    for (let again = 0; again < 2; again++) {
      expect(await cancel()).toMatchObject({
        status: 200,
        json: { state: "cancelled", domainIs: "at-source" },
      });
    }
    expect(cancelled).toEqual([domainRow.id]);
    http.migrations.note(domainRow.id, { ...progress, migration: "m-2" });
    http.migrations.completed({ ...hopReport, migration: "m-2" });
    const late = await http.ask("/api/v1/migrations/m-2/cancel", post({}));
    expect(late).toMatchObject({ status: 409, json: { code: "MIGRATION_TOO_LATE" } });
    expect(cancelled).toHaveLength(1);
    expect((await http.ask("/api/v1/migrations/m-3/cancel", post({}))).status).toBe(404);
  });

  test("the audit log has the cancellation of a migration with the token's name", async () => {
    const { http } = await withMigration();
    await using _ = http;
    await http.ask("/api/v1/migrations", post(request));
    await http.ask(`/api/v1/migrations/${id}/cancel`, post({}));
    const [entry] = await http.audit.read({ last: 10 });
    expect(entry).toMatchObject({
      change: "cancel",
      caller: { kind: "token", name: "night-shift" },
      from: "127.0.0.1",
    });
  });
});

describe("when the power state is set over HTTP", () => {
  test("a domain is stopped only if it runs, and only at the generation that the server has just read", async () => {
    const done: unknown[] = [];
    await using http = await startTestHttp({
      show: () => domainDetail,
      stop: (params) => {
        done.push(params);
        return { domain: domainRow.id, name: "web", state: "shutoff" };
      },
    });
    const put = (body: unknown) => http.ask("/api/v1/domains/web/power", { ...operate, method: "PUT", body });
    expect(await put({ state: "running", generation: 3 })).toMatchObject({
      status: 200,
      json: { state: "running" },
    });
    expect(done).toEqual([]);
    expect(await put({ state: "shutoff" })).toMatchObject({ status: 200, json: { state: "shutoff" } });
    // The command must name the generation (the domain's stay on this host) that the server has just read. Otherwise
    // it would also stop a domain that has moved away and come back since.
    expect(done).toEqual([{ domain: domainRow.id, generation: 3, anywhere: true }]);
    expect((await put({ state: "suspended" })).status).toBe(400);
  });

  const power = (http: TestHttp, body: unknown) =>
    http.ask("/api/v1/domains/web/power", { ...operate, method: "PUT", body });

  test("the answer has the warnings of the start or the shutdown", async () => {
    const done = { domain: domainRow.id, name: "web", notes: ["a warning"] };
    const started = { ...done, state: "running", unheard: ["beta"] } as const;
    const ended = { ...done, state: "shutoff" } as const;
    await using http = await startTestHttp({
      show: () => ({ ...domainDetail, state: "crashed" }),
      start: () => started,
      stop: () => ended,
      destroy: () => ended,
    });
    expect((await power(http, { state: "running" })).json).toEqual(started);
    expect((await power(http, { state: "shutoff" })).json).toEqual(ended);
    expect((await power(http, { state: "shutoff", force: true })).json).toEqual(ended);
  });

  test("the answer says so if it cannot wait for the warnings", async () => {
    const ended = Promise.withResolvers<Api["stop"]["result"]>();
    await using http = await startTestHttp({
      show: () => domainDetail,
      stop: async () => {
        await vi.advanceTimersByTimeAsync(10_000);
        return ended.promise;
      },
    });
    vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"] });
    const answer = await power(http, { state: "shutoff" }).finally(() => vi.useRealTimers());
    ended.resolve({ domain: domainRow.id, name: "web", state: "shutoff" });
    const notes = [expect.stringMatching(/shutdown of web goes on.*`sojourn show web`/)];
    expect(answer).toMatchObject({ status: 202, json: { state: "running", notes } });
  });
});

test("HTTP answers 403 with the `sojourn allow` line to type if the domain's host refuses commands", async () => {
  const refusal = new NodeError("COMMANDS_NOT_TAKEN", { host: "beta", from: "alpha", command: "start" });
  await using http = await startTestHttp({
    show: () => ({ ...domainDetail, state: "shutoff" }),
    start: () => Promise.reject(refusal),
  });
  const ask: Ask = { ...operate, method: "PUT", body: { state: "running" } };
  expect(await http.ask("/api/v1/domains/web/power", ask)).toMatchObject({
    status: 403,
    json: { code: "COMMANDS_NOT_TAKEN", remedy: expect.stringContaining("`sojourn allow alpha` on beta") },
  });
});

describe("when a drain is requested over HTTP", () => {
  test("a drain moves the running domains, and says which one stayed and why", async () => {
    const rows = ["web", "db"].map((name) => ({ ...domainRow, id: `id-${name}`, name }));
    await using http = await startTestHttp({
      members: () => hostRows,
      list: () => [...rows, { ...domainRow, id: "id-off", name: "off", state: "shutoff" }],
      migrate: ({ domain }) => {
        if (domain === "id-db") throw new NodeError("HOST_UNKNOWN", { query: "beta" });
        return hopReport;
      },
    });
    const { status, headers } = await http.ask("/api/v1/drains", post({ to: "beta" }));
    expect(status).toBe(202);
    const { json } = await http.ask(headers.location!);
    expect(json).toMatchObject({
      state: "completed",
      domains: [
        { name: "web", outcome: "moved" },
        { name: "db", outcome: "failed", reason: expect.stringContaining("beta") },
      ],
    });
    expect(await http.ask("/api/v1/drains", post({ host: "gamma" }))).toMatchObject({ status: 404 });
  });

  test("a drain without a destination moves the domains that restart by themselves, and stops those that cannot move", async () => {
    const stopped: string[] = [];
    await using http = await startTestHttp({
      members: () => hostRows,
      list: () => [
        ...["web", "db"].map((name) => ({ ...domainRow, id: name, name, restart: readyRestart })),
        { ...domainRow, id: "mail", name: "mail" },
      ],
      migrate: ({ domain, to }) => {
        if (domain === "web") return hopReport;
        throw new NodeError("DESTINATION_FULL", { host: to, neededBytes: 2, freeBytes: 1 });
      },
      stop: ({ domain }) => {
        stopped.push(domain);
        return { domain, name: domain, state: "shutoff" };
      },
    });
    const { headers } = await http.ask("/api/v1/drains", post({}));
    expect((await http.ask(headers.location!)).json).toMatchObject({
      domains: [
        { name: "web", outcome: "moved", to: "beta" },
        { name: "db", outcome: "stopped", reason: "beta needs 2B, and has 1B to spare" },
        { name: "mail", outcome: "stopped" },
      ],
    });
    expect(stopped.toSorted()).toEqual(["db", "mail"]);
  });

  test("a drain with `all` also moves the domains that are off, and has to say where", async () => {
    const rows = (["running", "shutoff", "crashed", "gone"] as const).map((state) => {
      return { ...domainRow, id: `id-${state}`, name: state, state };
    });
    await using http = await startTestHttp({
      members: () => hostRows,
      list: () => rows,
      migrate: () => hopReport,
    });
    const { headers } = await http.ask("/api/v1/drains", post({ to: "beta", all: true }));
    const { json } = await http.ask(headers.location!);
    expect((json as { domains: { name: string }[] }).domains.map(({ name }) => name)).toEqual([
      "running",
      "shutoff",
      "crashed",
    ]);
    expect(await http.ask("/api/v1/drains", post({ all: true }))).toMatchObject({ status: 400 });
  });

  test("a drain of another host stops only that host's domains, at the generation in the list", async () => {
    const stopped: unknown[] = [];
    await using http = await startTestHttp({
      members: () => hostRows,
      list: () => [domainRow, { ...domainRow, id: "id-far", host: "12D3KooWBeta", generation: 7 }],
      stop: (params) => {
        stopped.push(params);
        throw new NodeError("COMMANDS_NOT_TAKEN", { host: "beta", from: "alpha", command: "stop" });
      },
    });
    const { headers } = await http.ask("/api/v1/drains", post({ host: "beta" }));
    expect(await http.ask(headers.location!)).toMatchObject({
      json: { domains: [{ domain: "id-far", outcome: "failed", reason: expect.stringContaining("beta") }] },
    });
    expect(stopped).toEqual([{ domain: "id-far", generation: 7, anywhere: true, drain: true }]);
  });

  test("a drain with `nearest` moves each domain to the host in the plan, or to the next best", async () => {
    const rows = ["web", "db", "mail"].map((name) => ({ ...domainRow, id: `id-${name}`, name }));
    const best: Record<string, string[]> = { web: ["epsilon", "beta"], db: ["beta"], mail: ["gamma"] };
    const asked: string[] = [];
    await using http = await startTestHttp({
      members: () => hostRows,
      list: () => rows,
      hosts: () => [],
      "drain-plan": ({ domains = [], without = [] }) => ({
        domains: domains.map((domain) => {
          const name = domain.slice("id-".length);
          const hostName = best[name]!.find((each) => !without.includes(`id-${each}`))!;
          return { domain, name, bytes: 0, to: { host: `id-${hostName}`, hostName } } as PlannedMove;
        }),
      }),
      migrate: ({ domain, to }) => {
        asked.push(`${domain} ${to}`);
        if (`${domain} ${to}` === "id-web id-epsilon")
          throw new NodeError("DESTINATION_FULL", { host: "epsilon", neededBytes: 2, freeBytes: 1 });
        return hopReport;
      },
    });
    const { headers } = await http.ask("/api/v1/drains", post({ nearest: true }));
    const { json } = await http.ask(headers.location!);
    expect(asked).toContain("id-web id-epsilon");
    expect(json).toMatchObject({
      state: "completed",
      nearest: true,
      hostName: "alpha",
      domains: [
        { name: "web", outcome: "moved", to: "beta" },
        { name: "db", outcome: "moved", to: "beta" },
        { name: "mail", outcome: "moved", to: "gamma" },
      ],
    });
    expect((await http.ask("/api/v1/drains")).json).toMatchObject({ items: [json] });
    for (const request of [{ nearest: true, to: "beta" }])
      expect(await http.ask("/api/v1/drains", post(request))).toMatchObject({ status: 400 });
  });
});

test("replication and failover are set and ended over HTTP, by the role operate only", async () => {
  const asked: unknown[] = [];
  const noting = (method: string) => (params: object) => {
    asked.push({ method, ...params });
    return { domain: "id", name: "web", protection: [] };
  };
  await using http = await startTestHttp({
    protect: noting("protect"),
    unprotect: noting("unprotect"),
    guard: noting("guard"),
    unguard: noting("unguard"),
  });
  const requests: [string, string, object?][] = [
    ["PUT", "replication/beta", {}],
    ["PUT", "replication/beta", { everySeconds: 10, keep: 3 }],
    ["DELETE", "replication/beta"],
    ["DELETE", "replication"],
    ["PUT", "failover", { witnesses: ["gamma"] }],
    ["DELETE", "failover"],
  ];
  for (const [method, path, body] of requests) {
    const statusAs = async (role: "view" | "operate"): Promise<number> =>
      (await http.ask(`/api/v1/domains/web/${path}`, { role, method, body })).status;
    expect([await statusAs("view"), await statusAs("operate")], path).toEqual([403, 200]);
  }
  const tooOften = { ...operate, method: "PUT", body: { everySeconds: 1 } };
  expect(await http.ask("/api/v1/domains/web/replication/beta", tooOften)).toMatchObject({ status: 400 });
  expect(asked).toEqual([
    { method: "protect", domain: "web", host: "beta" },
    { method: "protect", domain: "web", host: "beta", everyMs: 10_000, keep: 3 },
    { method: "unprotect", domain: "web", host: "beta" },
    { method: "unprotect", domain: "web" },
    { method: "guard", domain: "web", witnesses: ["gamma"] },
    { method: "unguard", domain: "web" },
  ]);
});

test("a check may take longer than other calls", async () => {
  const limit = vi.spyOn(AbortSignal, "timeout").mockReturnValue(AbortSignal.abort());
  onTestFinished(() => limit.mockRestore());
  await using http = await startTestHttp({
    check: ({ domain }, { signal }) => {
      signal.throwIfAborted();
      throw new NodeError("GENERATION_PASSED", { domain, asked: 2, generation: 3 });
    },
  });
  expect((await http.ask("/api/v1/domains/web/checks", post({}))).text).toContain("GENERATION_PASSED");
});
