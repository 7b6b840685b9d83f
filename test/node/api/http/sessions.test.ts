import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { accessHandlers } from "../../../../node/api/cluster/access-methods.ts";
import type { ApiDeps } from "../../../../node/api/deps.ts";
import { SessionFile } from "../../../../node/api/http/session-file.ts";
import { TokenFile } from "../../../../node/api/http/token-file.ts";
import { Visitors } from "../../../../node/api/http/visitors.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { runSojourn } from "../../cli/run-sojourn.ts";
import { startTestDaemon } from "../test-daemon.ts";
import { startTestHttp, type TestHttp } from "./test-http.ts";

const anna = { caller: { kind: "user", name: "anna" }, role: "operate" } as const;

function enter({ ask }: TestHttp, code: string) {
  return ask("/api/v1/sessions", { method: "POST", body: { code }, role: "none" });
}

test("wrong sign-in codes, whoever sends them, do not keep anybody with a good link from signing in", async () => {
  await using http = await startTestHttp({});
  const { code } = http.visitors.code(anna);
  let refused = 0;
  while ((await enter(http, "wrong")).status !== 429) refused += 1;
  expect(refused).toBe(10);
  expect((await enter(http, code)).status).toBe(201);
});

test("a host's clock that is set back prolongs neither a sign-in code, nor a session, nor the wait after wrong tokens", async () => {
  const clock = { passedMs: 0, wallMs: Date.parse("2026-01-02T03:04:05Z") };
  const file = new TokenFile("/nowhere/tokens.json", NO_LOG);
  const visitors = new Visitors({ file, clock: { nowMs: () => clock.passedMs, wallMs: () => clock.wallMs } });
  const { code } = visitors.code(anna);
  const { token } = visitors.enter(visitors.code(anna).code)!;
  for (let wrong = 0; wrong < 11; wrong++) visitors.find("wrong");
  expect(visitors.isFlooded).toBe(true);
  clock.wallMs -= 24 * 60 * 60_000;
  clock.passedMs += 1000;
  expect(visitors.isFlooded).toBe(false);
  clock.passedMs += 5 * 60_000;
  expect(visitors.enter(code)).toBeUndefined();
  clock.passedMs += 60 * 60_000;
  expect(visitors.find(token)).toBeUndefined();
});

test("`sojourn token` lists the browsers that are signed in, and signs them out", async () => {
  await using http = await startTestHttp({ list: () => [] });
  const { visitors } = http;
  const deps = { visitors, httpUrl: () => http.server.url } as unknown as ApiDeps;
  await using daemon = await startTestDaemon(accessHandlers(deps));
  const said = async (...args: string[]) => (await runSojourn(["token", ...args], daemon)).stdout;
  const { json } = await enter(http, visitors.code(anna).code);
  await enter(http, visitors.code({ ...anna, role: "view" }).code);
  const unopened = visitors.code(anna);
  const { session } = visitors.sessions()[0]!;
  // What scripts of the released version read is as before.
  const [rows, tokens] = await Promise.all([said("sessions"), said("list", "--json")]);
  expect(rows).toMatch(new RegExp(`^${session} +anna +operate +127\\.0\\.0\\.1 +2026-01-02T03:04:05`, "m"));
  expect(rows.trimEnd().split("\n")).toHaveLength(3);
  expect(JSON.parse(tokens)).toMatchObject([{ name: "grafana" }, { name: "night-shift" }]);
  expect(await said("end", session)).toBe("1 browser is signed out\n");
  const headers = { authorization: `Bearer ${(json as { token: string }).token}` };
  expect((await http.ask("/api/v1/domains", { headers })).status).toBe(401);
  expect(await said("end", "all")).toBe("1 browser is signed out\n");
  expect((await enter(http, unopened.code)).status).toBe(401);
  expect(await daemon.audit.read({ last: 1 })).toMatchObject([
    { change: "session-end", parameters: { session: "all" } },
  ]);
});

test("the audit log has each browser that signs in and out, with its address and the user who has made the link", async () => {
  await using http = await startTestHttp({});
  const { json } = await enter(http, http.visitors.code(anna).code);
  await enter(http, "wrong");
  const { session } = http.visitors.sessions()[0]!;
  const headers = { authorization: `Bearer ${(json as { token: string }).token}` };
  await http.ask("/api/v1/sessions/current", { method: "DELETE", headers });
  const known = {
    caller: anna.caller,
    from: "127.0.0.1",
    parameters: { role: "operate", session },
    result: "done",
  };
  expect(await http.audit.read({ last: 10 })).toMatchObject([
    { ...known, change: "sign-in" },
    { ...known, change: "sign-out" },
  ]);
});

test("a session lasts its hour through restarts, and one that was ended stays ended", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-sessions-"));
  onTestFinished(() => rm(folder, { recursive: true }));
  const path = join(folder, "sessions.json");
  let wallMs = Date.parse("2026-01-02T03:04:05Z");
  let visitors!: Visitors;
  const restartAfter = async (minutes: number): Promise<void> => {
    await visitors?.idle();
    wallMs += minutes * 60_000;
    const [file, sessionFile] = [
      new TokenFile(join(folder, "tokens.json"), NO_LOG),
      new SessionFile(path, NO_LOG),
    ];
    visitors = new Visitors({ file, sessionFile, clock: { nowMs: () => 5, wallMs: () => wallMs } });
  };
  await restartAfter(0);
  const [used, unused, left] = [1, 2, 3].map(() => visitors.enter(visitors.code(anna).code)!.token);
  visitors.leave(left!);
  await restartAfter(59);
  expect(await readFile(path, "utf8")).not.toContain(used);
  expect([visitors.find(used!), visitors.find(left!)]).toEqual([anna, undefined]);
  await restartAfter(2);
  expect([visitors.find(used!), visitors.find(unused!)]).toEqual([anna, undefined]);
  await restartAfter(-10);
  expect(visitors.find(used!)).toBeUndefined();
});
