import { execFileSync } from "node:child_process";
import { mkdtempSync, readdirSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { afterAll, expect, test } from "vitest";
import { lastingPath, newPath, typedPath } from "../../../node/config/typed-paths.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { runSojourn } from "../cli/run-sojourn.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-paths-"));
const at = (name: string): string => join(folder, name);
afterAll(() => rmSync(folder, { recursive: true }));

test.each([
  "s3://bucket.invalid/db",
  "sftp://nas.invalid/db",
  "nas:/db",
  "nas01:/db",
  "nas01:2027/db",
  "root@nas.invalid:db",
  "nas:",
  "[::1]:/db",
  "rclone:remote:db",
  "\\\\nas\\share",
])("%s is an address, and no path", (text) => {
  expect(() => typedPath(text)).toThrow("looks like an address");
  expect(typedPath(`./${text}`)).toBe(resolve(text));
});

test.each([
  "web",
  "web-2027-01-08T10:00:00+01:00",
  "10:30/web",
  "/dev/disk/by-path/pci-0000:00:1f.2",
  "usb/a:b",
])("%s is a local path", (text) => expect(typedPath(text)).toBe(resolve(text)));

test("a path that differs between processes is refused, also behind links", async () => {
  symlinkSync("/proc/self", at("me"));
  symlinkSync("me/cwd", at("here"));
  for (const path of ["/dev/fd/63", "/dev/stdin", "/proc/self/fd/0", "/proc/thread-self/cwd", at("here/x")])
    await expect(lastingPath(path), path).rejects.toThrow("another file in each process");
});

test("pipes and character devices are refused; files, links, folders and missing files are left to the caller", async () => {
  execFileSync("mkfifo", [at("pipe")]);
  writeFileSync(at("file"), "");
  symlinkSync("file", at("link"));
  symlinkSync("loop", at("loop"));
  await expect(lastingPath(at("pipe"))).rejects.toThrow("it is a pipe");
  await expect(lastingPath("/dev/null")).rejects.toThrow("it is a character device");
  for (const name of ["file", "link", "loop", "none", ""]) expect(await lastingPath(at(name))).toBe(at(name));
});

test("a new file needs the folder above it", async () => {
  expect(await newPath(at("new"))).toBe(at("new"));
  await expect(newPath(at("unmounted/db"))).rejects.toThrow(`there is no folder ${at("unmounted")}`);
});

test.each([
  ["backup web --to s3://bucket.invalid/web", "looks like an address"],
  ["backup web --to unmounted/web", "there is no folder"],
  ["restore web --from nas:/web", "looks like an address"],
  ["check --from nas:/web", "looks like an address"],
  ["export web nas:web.sojourn", "looks like an address"],
  ["export web /dev/stdout", "another file in each process"],
  ["import /dev/fd/63", "another file in each process"],
  ["create web --memory 1GiB --image nas:/web.img", "looks like an address"],
  ["set web --disk data=rbd:pool/web", "looks like an address"],
  ["nbd-serve nas:web.img --unix socket", "looks like an address"],
  ["operator-key nas:key.pem", "looks like an address"],
  ["init --data-dir nas:/sojourn", "looks like an address"],
  ["init --data-dir unmounted/sojourn", "there is no folder"],
])("`%s` is refused, and makes no file", async (line, reason) => {
  const failures: unknown[] = [];
  await using daemon = await startTestDaemon({
    operator: () => ({ cluster: "c", waiting: [], unaware: [] }),
    "note-backup": ({ domain, failure }) => {
      failures.push(failure);
      return { domain };
    },
  });
  const cwd = mkdtempSync(at("cwd-"));
  const { code, stderr } = await runSojourn(line.split(" "), { socketPath: daemon.socketPath, cwd });
  expect({ code, stderr }).toEqual({ code: 1, stderr: expect.stringContaining(reason) });
  expect(readdirSync(cwd)).toEqual([]);
  expect(failures).toEqual(line.startsWith("backup") ? [expect.stringContaining(reason)] : []);
});
