import { once } from "node:events";
import { readFile, stat } from "node:fs/promises";
import { createServer } from "node:net";
import { Validator } from "@seriousme/openapi-schema-validator";
import { describe, expect, test } from "vitest";
import { openApi } from "../../../../node/api/http/openapi.ts";
import { readingRoutes } from "../../../../node/api/http/reading.ts";
import type { HostDetail, MemberRow } from "../../../../node/contract/api.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { domainDetail, domainRow, hostRows, planRows } from "../samples.ts";
import { startTestHttp } from "./test-http.ts";

const list = () => [domainRow];
const anna = { kind: "user", name: "anna" } as const;

describe("at the HTTP interface", () => {
  test("a request without a valid token learns nothing but that the daemon answers", async () => {
    await using http = await startTestHttp({ list });
    for (const headers of [
      {},
      { authorization: "Bearer wrong" },
      { authorization: `Basic ${http.tokens.view}` },
    ]) {
      const { status, json } = await http.ask("/api/v1/domains", { role: "none", headers });
      expect({ status, json }).toMatchObject({ status: 401, json: { code: "HTTP_TOKEN" } });
    }
    expect((await http.ask("/api/v1/nothing", { role: "none" })).status).toBe(401);
    expect((await http.ask("/api/v1/nothing")).status).toBe(404);
    expect(await http.ask("/healthz", { role: "none" })).toMatchObject({ status: 200, text: "ok\n" });
  });

  test("a request with a foreign name in its `Host` header is refused; one with another port is not", async () => {
    await using http = await startTestHttp({ list }, { names: ["Sojourn.example.org"] });
    const asHost = (host: string, path = "/api/v1/domains") => http.ask(path, { headers: { host } });
    for (const host of ["evil.example:4700", "127.0.0.1.evil.example", "10.0.0.1"]) {
      expect((await asHost(host)).status, host).toBe(421);
    }
    // No valid URL can be formed with this `Host` header.
    expect((await asHost("localhost:4700@evil")).status).toBe(400);
    expect((await asHost("evil.example", "/healthz")).json).toMatchObject({ code: "HTTP_HOST" });
    for (const host of [
      "localhost:9",
      "127.0.0.1",
      "[::1]:4700",
      "sojourn.example.org",
      "sojourn.example.org.:443",
    ]) {
      expect((await asHost(host)).status, host).toBe(200);
    }
  });

  test("a request from a page of another site is refused, even with a valid token", async () => {
    await using http = await startTestHttp({ list });
    const from = async (headers: Record<string, string>) =>
      (await http.ask("/api/v1/domains", { headers })).status;
    const host = `127.0.0.1:${http.port}`;
    expect(await from({ "sec-fetch-site": "cross-site" })).toBe(403);
    expect(await from({ "sec-fetch-site": "same-site" })).toBe(403);
    expect(await from({ host, origin: "http://127.0.0.1:1" })).toBe(403);
    expect(await from({ host, origin: "null" })).toBe(403);
    expect(await from({ "sec-fetch-site": "same-origin", host, origin: `http://${host}` })).toBe(200);
    expect(await from({ host, origin: `http://${host}` })).toBe(200);
    const { headers } = await http.ask("/api/v1/domains");
    expect(Object.keys(headers).filter((name) => name.startsWith("access-control"))).toEqual([]);
    expect(headers["content-security-policy"]).toContain("default-src 'none'");
  });

  test("a request with a wrong method is told the right one, and a wrong query is refused", async () => {
    await using http = await startTestHttp({ list });
    const put = await http.ask("/api/v1/domains", { method: "PUT", body: {} });
    expect(put).toMatchObject({ status: 405, headers: { allow: "GET" }, json: { code: "HTTP_METHOD" } });
    for (const query of ["limit=0", "limit=x", "limit=1&limit=2", "colour=blue", "state=happy"]) {
      const { status, json } = await http.ask(`/api/v1/domains?${query}`);
      expect({ status, json }, query).toMatchObject({ status: 400, json: { code: "HTTP_REQUEST" } });
    }
  });

  test("a failed request has the error code and remedy of the command line, and a fitting HTTP status", async () => {
    const fault = new TypeError("/srv/secret is undefined");
    await using http = await startTestHttp({
      show: () => Promise.reject(new NodeError("DOMAIN_UNKNOWN", { query: "web" })),
      plan: () => Promise.reject(new NodeError("DOMAIN_ELSEWHERE", { domain: "web", host: "beta" })),
      history: () => Promise.reject(fault),
    });
    const unknown = await http.ask("/api/v1/domains/web");
    expect(unknown.headers["content-type"]).toBe("application/problem+json");
    expect(unknown.json).toMatchObject({
      status: 404,
      code: "DOMAIN_UNKNOWN",
      detail: 'no VM is called "web"',
    });
    expect((await http.ask("/api/v1/domains/web/plan")).json).toMatchObject({
      status: 409,
      remedy: "run this on beta",
    });
    const { status, text } = await http.ask("/api/v1/domains/web/stays");
    expect({ status, isSecret: !text.includes("secret") }).toEqual({ status: 500, isSecret: true });
    expect(http.logged).toEqual(expect.arrayContaining([expect.objectContaining({ error: fault })]));
  });
});

describe("for browsers and programs", () => {
  test("a sign-in code opens one HTTP session, once, within five minutes", async () => {
    await using http = await startTestHttp({ list });
    const enter = (code: string) =>
      http.ask("/api/v1/sessions", { method: "POST", body: { code }, role: "none" });
    const { code } = http.visitors.code({ caller: anna, role: "view" });
    const { status, json } = await enter(code);
    const { token } = json as { token: string };
    expect({ status, json }).toMatchObject({ status: 201, json: { role: "view" } });
    expect((await enter(code)).status).toBe(401);
    const late = http.visitors.code({ caller: anna, role: "view" });
    http.clock.nowMs += 5 * 60_000 + 1;
    expect((await enter(late.code)).status).toBe(401);
    const headers = { authorization: `Bearer ${token}` };
    expect((await http.ask("/api/v1/domains", { headers })).status).toBe(200);
    expect((await http.ask("/api/v1/sessions/current", { method: "DELETE", headers })).status).toBe(204);
    expect((await http.ask("/api/v1/domains", { headers })).status).toBe(401);
  });

  test("an HTTP session ends after an hour without use, and after twelve hours in any case", async () => {
    await using http = await startTestHttp({});
    const visitor = { caller: anna, role: "view" } as const;
    const begin = (): string => http.visitors.enter(http.visitors.code(visitor).code)!.token;
    const [idle, busy] = [begin(), begin()];
    for (let half = 0; half < 24; half++) {
      http.clock.nowMs += 30 * 60_000;
      expect(http.visitors.find(busy)).toEqual(visitor);
    }
    expect(http.visitors.find(idle)).toBeUndefined();
    http.clock.nowMs += 1;
    expect(http.visitors.find(busy)).toBeUndefined();
  });

  test("the data folder keeps only hashes of HTTP tokens, in a file that only the daemon's user can read", async () => {
    await using http = await startTestHttp({ list });
    await http.ask("/api/v1/domains");
    expect(http.visitors.tokens()).toMatchObject([
      { name: "grafana", lastUsedAt: "2026-01-02T03:04:05.000Z" },
      {},
    ]);
    await http.visitors.removeToken("night-shift");
    const path = http.tokenPath;
    expect((await stat(path)).mode & 0o777).toBe(0o600);
    const kept = await readFile(path, "utf8");
    expect(kept).toContain("grafana");
    for (const secret of [...Object.values(http.tokens), "night-shift"]) expect(kept).not.toContain(secret);
    await expect(http.visitors.createToken("grafana", "view")).rejects.toMatchObject({ code: "USAGE" });
    expect((await http.ask("/api/v1/domains", { role: "operate" })).status).toBe(401);
  });

  test("after ten wrong HTTP tokens in a second, more wrong ones get a 429, and valid ones still work", async () => {
    await using http = await startTestHttp({ list });
    const wrong = { role: "none", headers: { authorization: "Bearer wrong" } } as const;
    const statuses: number[] = [];
    for (let i = 0; i < 12; i++) statuses.push((await http.ask("/api/v1/domains", wrong)).status);
    expect(statuses.slice(0, 10)).toEqual(Array(10).fill(401));
    expect(statuses.at(-1)).toBe(429);
    expect((await http.ask("/api/v1/domains")).status).toBe(200);
    http.clock.nowMs += 1000;
    expect((await http.ask("/api/v1/domains", wrong)).status).toBe(401);
  });
});

describe("when resources are read over HTTP", () => {
  test("a list that is read page by page repeats and misses no row, even if other rows disappear", async () => {
    const names = Array.from({ length: 25 }, (_, index) => `vm-${String(index).padStart(2, "0")}`);
    let rows = names.map((name) => ({ ...domainRow, id: `id-${name}`, name }));
    await using http = await startTestHttp({ list: () => rows.toReversed() });
    const seen: string[] = [];
    for (let after = ""; ; ) {
      const { json } = await http.ask(`/api/v1/domains?limit=10${after}`);
      const { items, next, answeredBy } = json as {
        items: { name: string }[];
        next?: string;
        answeredBy: string;
      };
      expect(answeredBy).toBe("alpha");
      seen.push(...items.map(({ name }) => name));
      rows = rows.filter(({ name }) => name !== "vm-03" && name !== "vm-09");
      if (next === undefined) break;
      after = `&after=${next}`;
    }
    expect(seen).toEqual(names);
  });

  test("domains can be filtered by host, by state and by a part of their name", async () => {
    await using http = await startTestHttp({
      list: () => [domainRow, { ...domainRow, id: "2", name: "db", host: "x" }],
    });
    const names = async (query: string) =>
      ((await http.ask(`/api/v1/domains?${query}`)).json as { items: { name: string }[] }).items.map(
        ({ name }) => name,
      );
    expect(await names("host=x")).toEqual(["db"]);
    expect(await names("name=we")).toEqual(["web"]);
    expect(await names("state=crashed")).toEqual([]);
  });

  test("a domain's resource contains neither its settings nor the NBD addresses of its disks", async () => {
    await using http = await startTestHttp({
      show: () => ({ ...domainDetail, config: '{"password":"1234"}' }),
    });
    const { status, text } = await http.ask("/api/v1/domains/web");
    expect(status).toBe(200);
    expect(text).toContain("/srv/root.img");
    expect(text).not.toMatch(/1234|nbd\+unix/);
  });

  test("a host's resource lists the domains that would be lost with the host, and its copies of others", async () => {
    const alone = { ...domainRow, id: "2", name: "db", replicas: [] };
    await using http = await startTestHttp({ list: () => [domainRow, alone], members: () => hostRows });
    const { json } = await http.ask("/api/v1/hosts/alpha");
    const web = { domain: domainRow.id, name: "web", state: "running", copyOn: "beta", copyGeneration: 2 };
    const ifItDied = [
      { ...web, copyLacksBlocks: 256 },
      { domain: "2", name: "db", state: "running" },
    ];
    expect(json).toMatchObject({ hostName: "alpha", ifItDied, copies: [] });
    const copies = [{ domain: domainRow.id, name: "web", generation: 2 }];
    expect((await http.ask("/api/v1/hosts/beta")).json).toMatchObject({ ifItDied: [], copies });
    expect((await http.ask("/api/v1/hosts/gamma")).status).toBe(404);
  });

  test("a copy on a revoked or departed host does not count, unless a member has that name", async () => {
    const member = (hostName: string, state: MemberRow["state"]): MemberRow => {
      return { ...hostRows[1]!, host: `${hostName}-${state}`, hostName, state };
    };
    const members = [
      ...hostRows,
      member("beta", "revoked"),
      member("gamma", "revoked"),
      member("delta", "left"),
    ];
    const replicas = ["gamma", "delta"].map((hostName) => ({ hostName, generation: 3 }));
    const rows = [
      { ...domainRow, replicas: [...replicas, ...domainRow.replicas] },
      { ...domainRow, id: "2", name: "db", replicas },
    ];
    await using http = await startTestHttp({ list: () => rows, members: () => members });
    const { ifItDied } = (await http.ask("/api/v1/hosts/alpha")).json as HostDetail;
    expect(ifItDied.map(({ copyOn }) => copyOn)).toEqual(["beta", undefined]);
  });

  test("a domain's migration plan is computed once in ten seconds, however many clients ask", async () => {
    let asked = 0;
    const plan = () => {
      asked += 1;
      return planRows;
    };
    await using http = await startTestHttp({ plan });
    await Promise.all(Array.from({ length: 5 }, () => http.ask("/api/v1/domains/web/plan")));
    expect(asked).toBe(1);
    http.clock.nowMs += 10_000;
    await http.ask("/api/v1/domains/web/plan");
    expect(asked).toBe(2);
  });
});

describe("when the HTTP server starts", () => {
  async function takenPort() {
    const other = createServer().listen(0, "127.0.0.1");
    await once(other, "listening");
    return { other, port: (other.address() as { port: number }).port };
  }

  test("the HTTP server takes any free port if another program uses its own", async () => {
    const { other, port } = await takenPort();
    await using http = await startTestHttp({ list }, { port, hasTokens: false });
    expect(http.port).not.toBe(port);
    const { token } = http.visitors.enter(http.visitors.code({ caller: anna, role: "view" }).code)!;
    const headers = { authorization: `Bearer ${token}` };
    expect((await http.ask("/api/v1/domains", { headers })).status).toBe(200);
    // A program that has a token now would send it to the other one.
    await http.visitors.createToken("grafana", "view");
    await expect.poll(() => http.server.url, { timeout: 20_000 }).toBeUndefined();
    other.close();
    await expect.poll(() => http.port, { timeout: 20_000 }).toBe(port);
    expect((await http.ask("/api/v1/domains", { headers })).status).toBe(200);
  });

  test("the HTTP server waits for its port if another program has it, to which scripts would send their tokens", async () => {
    const { other, port } = await takenPort();
    await using http = await startTestHttp({ list }, { port });
    expect([http.server.url, http.server.takenAddress]).toEqual([undefined, `127.0.0.1:${port}`]);
    other.close();
    await expect.poll(() => http.port, { timeout: 20_000 }).toBe(port);
    expect((await http.ask("/api/v1/domains")).status).toBe(200);
    await expect.poll(() => http.server.takenAddress).toBeUndefined();
  });

  test("the HTTP server's error names the address on which it cannot listen", async () => {
    const refused = startTestHttp({}, { host: "192.0.2.1" });
    await expect(refused).rejects.toMatchObject({
      code: "LISTEN_FAILED",
      message: expect.stringContaining("192.0.2.1"),
    });
  });

  test("the HTTP server publishes a valid OpenAPI description, which can be read without a token", async () => {
    await using http = await startTestHttp({});
    const { json } = await http.ask("/openapi.json", { role: "none" });
    expect(await new Validator().validate(json as Record<string, unknown>)).toMatchObject({ valid: true });
    const { paths } = openApi(readingRoutes({ hostName: "alpha", now: Date.now }), "/api/v1");
    expect(Object.keys((json as { paths: object }).paths)).toEqual(
      expect.arrayContaining(Object.keys(paths as object)),
    );
  });
});
