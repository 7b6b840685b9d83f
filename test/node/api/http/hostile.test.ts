/**
 * Sends requests that are made from the published description of the interface, with every kind of mistake that a
 * client can make. The server must answer each of them properly.
 */

import { expect, test } from "vitest";
import type { ApiHandlers, ApiMethod } from "../../../../node/contract/api.ts";
import * as fc from "../../../properties.ts";
import {
  custodyReport,
  domainDetail,
  domainRow,
  historyRows,
  hostInfo,
  hostRows,
  planRows,
  status,
} from "../samples.ts";
import { type Ask, startTestHttp } from "./test-http.ts";

type Operation = {
  path: string;
  verb: string;
  role: string;
  parameters: readonly { name: string; in: string }[];
};

const CHANGES = [
  "start",
  "stop",
  "destroy",
  "migrate",
  "cancel",
  "purge",
  "release",
  "create",
  "recover",
  "leave",
  "protect",
  "unprotect",
  "guard",
  "unguard",
  "acknowledge",
  "check",
  "schedule-backup",
  "run-backup",
  "maintain",
  "end-maintain",
  "create-network",
  "attach-network",
  "detach-network",
  "remove-network",
] as const;

/** Handlers that answer every question, and record each change that a request would make. */
function handlers(changes: ApiMethod[]): Partial<ApiHandlers> {
  const noted = CHANGES.map((method) => [
    method,
    () => {
      changes.push(method);
      throw new Error("a change");
    },
  ]);
  return {
    show: () => domainDetail,
    list: () => [{ ...domainRow, state: "shutoff" }],
    members: () => hostRows,
    "host-map": () => [],
    "taken-commands": () => ({ host: hostInfo.host, hostName: "alpha", commands: ["migrate"] }),
    plan: () => planRows,
    map: () => ({
      vbd: "root",
      sizeBytes: 4096,
      from: 0,
      to: 4096,
      cellBytes: 4096,
      lanes: [],
      copies: [],
      seenBy: "alpha",
      ageSeconds: 0,
    }),
    history: () => historyRows,
    checks: () => [],
    points: () => [],
    backups: () => [],
    networks: () => [],
    "maintenance-runs": () => [],
    tried: () => [],
    events: () => [],
    migrations: () => [],
    rates: () => [],
    metrics: () => [],
    info: () => hostInfo,
    status: () => status,
    custody: () => custodyReport,
    ...Object.fromEntries(noted),
  };
}

async function operationsOf(ask: (path: string) => Promise<{ json: unknown }>): Promise<Operation[]> {
  const { json } = await ask("/openapi.json");
  const { paths } = json as { paths: Record<string, Record<string, object>> };
  return Object.entries(paths).flatMap(([path, verbs]) =>
    Object.entries(verbs).map(([verb, operation]) => {
      const { parameters = [], "x-role": role } = operation as {
        parameters?: Operation["parameters"];
        "x-role": string;
      };
      return { path, verb, role, parameters };
    }),
  );
}

/** Makes a part of a URL: names, numbers, and texts that often confuse parsers. */
const part = fc.oneof(
  fc.constantFrom(
    "web",
    "..",
    "%2e%2e",
    "%00",
    "%",
    "%ff",
    "a".repeat(300),
    "' or 1=1",
    "__proto__",
    "constructor",
  ),
  fc.string({ maxLength: 20 }),
);
const wrongBody = fc.oneof(
  fc.constantFrom(
    "",
    "{",
    "null",
    "[]",
    '"web"',
    "7",
    '{"domain":7}',
    '{"state":null}',
    '{"__proto__":{"to":"x"}}',
  ),
  fc.constantFrom(
    Buffer.from([0x22, 0xff, 0x22]),
    Buffer.from('{"domain":"web"}', "utf16le"),
    Buffer.alloc(70_000, 32),
  ),
  fc.json({ maxDepth: 2 }),
);
const headers = fc.constantFrom<Record<string, string>>(
  { "content-type": "application/json" },
  { "content-type": "application/json; charset=utf-16" },
  { "content-type": "text/plain" },
  { "content-type": "application/json", "content-encoding": "gzip" },
  {},
);
const method = fc.constantFrom("GET", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "HEAD", "PROPFIND");

test("a wrong HTTP request never makes the server fail, reveals no path or key, and changes nothing", async () => {
  const changes: ApiMethod[] = [];
  await using http = await startTestHttp(handlers(changes));
  const operations = (await operationsOf(http.ask)).filter(({ path }) => !path.endsWith("/stream"));
  expect(operations.length).toBeGreaterThan(15);
  const asked = fc.record({
    operation: fc.constantFrom(...operations),
    part,
    part2: part,
    wrongBody,
    headers,
    method,
  });
  await fc.assert(
    fc.asyncProperty(asked, async ({ operation, ...how }) => {
      // The routes that end something, or need no field, take any name. Such a request is not wrong.
      const needsNoField = /\/(replication|failover|acknowledge|checks|backup|networks\/)/.test(
        operation.path,
      );
      fc.pre(!needsNoField || (how.method !== "DELETE" && how.wrongBody !== "{}"));
      const path = operation.path.replaceAll(/\{\w+\}/g, () => encodeSome(how.part));
      const query = operation.parameters.filter((each) => each.in === "query");
      const search = query.map(({ name }) => `${name}=${encodeSome(how.part2)}`).join("&");
      const ask: Ask = { role: "operate", method: how.method, headers: how.headers, body: how.wrongBody };
      const isBodiless = how.method === "GET" || how.method === "HEAD";
      const answer = await http.ask(`${path}?${search}`, isBodiless ? { ...ask, body: undefined } : ask);
      expect(answer.status, answer.text).toBeLessThan(500);
      if (answer.status >= 400) expect(answer.text).not.toMatch(/\/tmp|\/srv|\.ts\b|node_modules|[\w-]{43}/);
      expect(changes).toEqual([]);
    }),
    { numRuns: 300, seed: 7 },
  );
  expect(http.logged).toEqual([]);
});

test("a token with the role view can read everything, and change nothing", async () => {
  const changes: ApiMethod[] = [];
  await using http = await startTestHttp(handlers(changes));
  const bodies = [{}, { domain: "web", to: "beta" }, { state: "shutoff" }, { to: "beta" }];
  for (const { path, verb, role } of await operationsOf(http.ask)) {
    if (path.includes("/sessions") || path.endsWith("/stream")) continue;
    const address = path.replaceAll(/\{\w+\}/g, "web");
    for (const body of verb === "get" ? [undefined] : bodies) {
      const { status } = await http.ask(address, { method: verb.toUpperCase(), body, role: "view" });
      if (role === "operate" || role === "maintain") {
        expect(status, `${verb} ${path}`).toBe(403);
        const change = `${verb.toUpperCase()} ${path.replace("/api/v1", "")}`;
        const caller = { kind: "token", name: "grafana" };
        const error = { code: "HTTP_ROLE" };
        expect(await http.audit.read({ last: 1 })).toMatchObject([
          { caller, change, result: "failed", error },
        ]);
      } else expect([200, 404], `${verb} ${path}`).toContain(status);
    }
  }
  expect(changes).toEqual([]);
});

test("only the role maintain starts a maintenance run, and it includes the role operate", async () => {
  const changes: ApiMethod[] = [];
  await using http = await startTestHttp(handlers(changes));
  const post = { method: "POST", body: {} };
  expect((await http.ask("/api/v1/maintenance", { ...post, role: "operate" })).status).toBe(403);
  const headers = { authorization: `Bearer ${await http.visitors.createToken("patches", "maintain")}` };
  await http.ask("/api/v1/maintenance", { ...post, headers });
  await http.ask("/api/v1/maintenance/end", { ...post, headers });
  expect(changes).toEqual(["maintain", "end-maintain"]);
});

test("the HTTP interface has no route for commands that belong to the control socket alone", async () => {
  const changes: ApiMethod[] = [];
  await using http = await startTestHttp(handlers(changes));
  const changing = (await operationsOf(http.ask)).filter(({ verb }) => verb !== "get");
  expect(changing.map(({ verb, path }) => `${verb} ${path.replace("/api/v1", "")}`).sort()).toEqual([
    "delete /domains/{domain}/backup-schedule",
    "delete /domains/{domain}/failover",
    "delete /domains/{domain}/replication",
    "delete /domains/{domain}/replication/{host}",
    "delete /networks/{network}",
    "delete /networks/{network}/addresses/{domain}",
    "delete /networks/{network}/attachment",
    "delete /sessions/current",
    "post /domains/{domain}/acknowledge",
    "post /domains/{domain}/backups",
    "post /domains/{domain}/checks",
    "post /drains",
    "post /drains/{drain}/cancel",
    "post /hosts/{host}/end-maintenance",
    "post /maintenance",
    "post /maintenance/end",
    "post /maintenance/plan",
    "post /migrations",
    "post /migrations/{migration}/cancel",
    "post /networks",
    "post /sessions",
    "put /domains/{domain}/backup-schedule",
    "put /domains/{domain}/copy-hint",
    "put /domains/{domain}/failover",
    "put /domains/{domain}/power",
    "put /domains/{domain}/replication/{host}",
    "put /networks/{network}/addresses/{domain}",
    "put /networks/{network}/attachment",
  ]);
});

/** Encodes the text for a URL, unless it begins with an escape: wrong escapes are a part of the test. */
function encodeSome(text: string): string {
  return /^%/.test(text) ? text : encodeURIComponent(text.toWellFormed());
}
