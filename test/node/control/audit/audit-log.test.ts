import { mkdtempSync, readdirSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { gunzipSync } from "node:zlib";
import { afterAll, expect, test } from "vitest";
import type { AskedChange, AuditEntry } from "../../../../node/contract/api.ts";
import { AuditFiles } from "../../../../node/control/audit/audit-files.ts";
import { AuditLog } from "../../../../node/control/audit/audit-log.ts";
import { lackFor, SmallDisk } from "../../../small-disk.ts";

const scratch = mkdtempSync(join(tmpdir(), "sojourn-audit-"));
afterAll(() => rmSync(scratch, { recursive: true }));

const log = { warn() {} };
const LAST = { last: 10 };

function folder(): string {
  return mkdtempSync(join(scratch, "a-"));
}

function asked(domain: string): AskedChange {
  const caller = { kind: "user", uid: 0, name: "root" } as const;
  return { at: "2026-01-01T00:00:00.000Z", caller, from: "local", change: "start", domain };
}

function entry(domain: string, more: Partial<AuditEntry> = {}): AuditEntry {
  return { ...asked(domain), result: "done", ...more };
}

async function openLog(place = folder()): Promise<{ place: string; audit: AuditLog }> {
  const audit = new AuditLog({ folder: place, log });
  await audit.open();
  return { place, audit };
}

test("an audit entry takes one line, whatever text a user wrote, and reads back unchanged", async () => {
  const { place, audit } = await openLog();
  const reason = 'a\nb\r\u0085\u009b31m\u2028\u202e"\u{e0041}\\';
  const entries = [entry("web", { reason }), entry("db")];
  for (const each of entries) audit.add(each);
  expect(await audit.read(LAST)).toEqual(entries);
  const text = readFileSync(join(place, "audit.log"), "utf8");
  expect(text.split("\n")).toHaveLength(3);
  expect(text.replaceAll("\n", "")).not.toMatch(/[\p{Cc}\p{Cf}\u2028]/u);
});

test("the audit log finds a domain's changes by name and by id, and returns as many as requested", async () => {
  const { audit } = await openLog();
  for (const name of ["web", "db", "web", "web"]) audit.add(entry(name, { domainId: `id-${name}` }));
  expect(await audit.read({ domain: "web", last: 2 })).toHaveLength(2);
  expect(await audit.read({ domain: "id-db", last: 2 })).toMatchObject([{ domain: "db" }]);
});

test("a change during which the daemon dies is in the audit log after the next start, once", async () => {
  const { place, audit } = await openLog();
  audit.begin(asked("web"));
  audit.begin(asked("db"))({ result: "done" });
  await audit.close();
  for (let start = 0; start < 2; start++) {
    const next = (await openLog(place)).audit;
    expect(await next.read(LAST)).toMatchObject([
      { domain: "db", result: "done" },
      { domain: "web", result: "unknown" },
    ]);
    await next.close();
  }
});

test("a closed audit log writes nothing more; a change that ended later is recorded at the next start", async () => {
  const { place, audit } = await openLog();
  const end = audit.begin(asked("web"));
  await audit.close();
  const before = readdirSync(place).map((name) => readFileSync(join(place, name), "utf8"));
  end({ result: "done" });
  await audit.close();
  expect(readdirSync(place).map((name) => readFileSync(join(place, name), "utf8"))).toEqual(before);
  const next = (await openLog(place)).audit;
  expect(await next.read(LAST)).toMatchObject([{ domain: "web", result: "unknown" }]);
});

test("a line of the audit log that a crash cut off does not damage the next line", async () => {
  const { place, audit } = await openLog();
  writeFileSync(join(place, "audit.log"), '{"at":"2026-01-01T00:0');
  audit.add(entry("web"));
  expect(await audit.read(LAST)).toMatchObject([{ domain: "web" }]);
});

test("the audit log begins a new file after an administrator has moved the old one away", async () => {
  const { place, audit } = await openLog();
  audit.add(entry("web"));
  await audit.read(LAST);
  renameSync(join(place, "audit.log"), join(place, "mine"));
  audit.add(entry("db"));
  expect(await audit.read(LAST)).toMatchObject([{ domain: "db" }]);
});

test("a full audit file is compressed, the oldest ones are deleted, and the others can still be read", async () => {
  const place = folder();
  const files = new AuditFiles(place, { sizeMax: 8, filesMax: 11 });
  for (let line = 10; line < 40; line++) await files.append(`line ${line}\n`);
  await files.append("new\n");
  const names = readdirSync(place);
  expect(names).toHaveLength(12);
  expect(String(gunzipSync(readFileSync(join(place, "audit-20.log.gz"))))).toBe("line 29\n");
  const texts: string[] = [];
  for await (const text of files.newestFirst()) texts.push(text);
  expect(texts.slice(0, 3)).toEqual(["new\n", "line 39\n", "line 38\n"]);
  expect(texts.at(-1)).toBe("line 29\n");
});

test("a caller can push out no others' changes by refused ones, and the log says how many it has left out", async () => {
  const { place, audit } = await openLog();
  audit.add(entry("web"));
  const evil = { kind: "host", host: "evil", name: "evil" } as const;
  const error = { code: "COMMANDS_NOT_TAKEN", message: "no" };
  for (let change = 0; change < 3000; change++) {
    // What another host says about its users cannot make it another caller.
    audit.add(entry("db", { caller: { ...evil, user: `user-${change}` }, result: "failed", error }));
  }
  audit.add(entry("db", { result: "failed", error }));
  audit.add(entry("db", { caller: evil }));
  const found = await audit.read({ last: 10_000 });
  expect(found).toHaveLength(1003);
  expect(found[0]).toMatchObject({ domain: "web" });
  expect(found.at(-2)).not.toHaveProperty("leftOut");
  expect(found.at(-1)).toMatchObject({ caller: evil, result: "done", leftOut: 2000 });
  expect(readFileSync(join(place, "audit.log"), "utf8").trimEnd().split("\n")).toHaveLength(1003);
});

test("a search of the audit log reads each file once, the newest entry first, until it has found everything", async () => {
  const place = folder();
  const files = new AuditFiles(place, { sizeMax: 8 });
  const write = (domain: string, change: string) =>
    files.append(`${JSON.stringify(entry(domain, { change }))}\n`);
  for (const name of ["a", "b", "c", "d"]) await write(name, name === "c" ? "stop" : "migrate");
  const { audit } = await openLog(place);
  const looked: unknown[] = [];
  await audit.search("migrate", ({ domain }) => {
    looked.push(domain);
    return domain === "b";
  });
  expect(looked).toEqual(["d", "b"]);
});

const lack = lackFor("ext4");
test.skipIf(lack !== undefined)(
  `a full disk does not stop the audit log, which writes the missing lines when there is space${lack === undefined ? "" : `: needs ${lack}`}`,
  async () => {
    const disk = new SmallDisk("ext4");
    try {
      const { place, audit } = await openLog(join(disk.path, "audit"));
      audit.add(entry("before"));
      await audit.read(LAST);
      const ballast = disk.fill();
      const names = Array.from({ length: 60 }, (_, index) => `full-${index}`);
      for (const name of names) audit.add(entry(name, { reason: "x".repeat(500) }));
      expect((await audit.read({ last: 100 })).map(({ domain }) => domain)).toEqual(["before"]);
      rmSync(ballast);
      audit.add(entry("after"));
      const found = await audit.read({ last: 100 });
      expect(found.map(({ domain }) => domain)).toEqual(["before", ...names, "after"]);
      expect(readFileSync(join(place, "audit.log"), "utf8").trimEnd().split("\n")).toHaveLength(62);
    } finally {
      disk.remove();
    }
  },
);
