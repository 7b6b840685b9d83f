import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { AllowedHosts, allowMembersOnly } from "../../../../node/control/cluster/allowed-hosts.ts";
import { NO_LOG } from "../../../../node/system/log.ts";

let folder: string;
let file: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-allowed-"));
  file = join(folder, "allowed-hosts.json");
});
afterEach(() => rm(folder, { recursive: true }));

const row = (host: string, commands = ["migrate"]) => ({
  host,
  commands,
  since: "2026-01-02T03:04:05Z",
  by: "root",
});

async function loaded(): Promise<string[]> {
  return new AllowedHosts(file, NO_LOG).all().map(({ host }) => host);
}

test("no other host may command this one at first, and an allowed host still may after a restart", async () => {
  const allowed = new AllowedHosts(file, NO_LOG);
  expect(allowed.allows("alpha", "migrate")).toBe(false);
  await allowed.allow(row("alpha", ["migrate", "a command of a later version"]));
  const again = new AllowedHosts(file, NO_LOG);
  expect(again.allows("alpha", "migrate")).toBe(true);
  expect(again.allows("alpha", "start")).toBe(false);
  expect(again.allows("beta", "migrate")).toBe(false);
});

test("a host that is revoked or leaves may command nothing any more, even if this daemon was down then", async () => {
  const allowed = new AllowedHosts(file, NO_LOG);
  for (const host of ["alpha", "beta", "gamma", "delta"]) await allowed.allow(row(host));
  let members = ["alpha", "beta", "gamma"];
  const changed: (() => void)[] = [];
  const seen: ((change: { host: string; from: "alive"; to: "left" | "dead" }) => void)[] = [];
  await allowMembersOnly(allowed, {
    cluster: {
      members: () => members.map((host) => ({ host })) as never,
      onChange: (listener) => changed.push(listener as never),
    },
    membership: { onChange: (listener) => seen.push(listener as never) as never },
    log: NO_LOG,
  });
  expect(await loaded()).toEqual(["alpha", "beta", "gamma"]);
  members = ["alpha", "beta"];
  for (const listener of changed) listener();
  await expect.poll(loaded).toEqual(["alpha", "beta"]);
  for (const listener of seen) {
    listener({ host: "alpha", from: "alive", to: "dead" });
    listener({ host: "beta", from: "alive", to: "left" });
  }
  await expect.poll(loaded).toEqual(["alpha"]);
});

test("if the list of allowed hosts is damaged, no host is allowed, and the log names the file", async () => {
  await writeFile(file, '{"format":"sojourn-allowed-hosts-v1","hosts":[{"host":"al');
  const lines: unknown[] = [];
  const log = { error: (_: string, fields?: object) => void lines.push(fields) };
  const allowed = new AllowedHosts(file, log);
  expect(allowed.all()).toEqual([]);
  expect(lines).toMatchObject([{ file }]);
  await allowed.allow(row("alpha"));
  expect(JSON.parse(await readFile(file, "utf8"))).toMatchObject({ hosts: [{ host: "alpha" }] });
});
