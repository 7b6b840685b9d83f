/** Tests how `sojourn setup` installs and renews libvirt's hook, and what is refused where SELinux is enforced. */

import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { HOOK_PATH, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { MARK } from "../../../../node/system/marked-file.ts";
import { type Outcome, runSojourn } from "../run-sojourn.ts";

const DATA = "/var/lib/sojourn";
const ENFORCE = "sys/fs/selinux/enforce";

let root: string;
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "sojourn-hook-"));
});
afterEach(() => rmSync(root, { recursive: true }));

function put(path: string, text = ""): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), text);
}

function setUp(...options: string[]): Promise<Outcome> {
  const place = ["--root", root, "--program", "/usr/bin/sojourn", "--data-dir", DATA];
  return runSojourn(["setup", "--yes", ...place, ...options]);
}

const hook = (): string => readFileSync(join(root, HOOK_PATH), "utf8");
const earlierHook = (dataDir: string): string =>
  `#!/bin/sh\n# ${MARK}\nfolder='${dataDir}/libvirt/elsewhere'\n`;

test("`setup --service`, which an update runs, renews the hook of this data folder, and installs none", async () => {
  await setUp("--service");
  expect(existsSync(join(root, HOOK_PATH))).toBe(false);
  put(HOOK_PATH, earlierHook("/srv/other"));
  await setUp("--service");
  expect(hook()).toBe(earlierHook("/srv/other"));
  put(HOOK_PATH, earlierHook(DATA));
  await setUp("--service");
  expect(hook()).toBe(hookText(DATA, MARK));
});

test("`setup` makes the system's folders open to all under any umask, and only the data folder private", async () => {
  const before = process.umask(0o077);
  const done = setUp("--service", "--libvirt");
  process.umask(before);
  expect((await done).code).toBe(0);
  const modeOf = (path: string): string => (statSync(join(root, path)).mode & 0o777).toString(8);
  const open = [dirname(HOOK_PATH), "etc/libvirt", "etc/systemd/system/multi-user.target.wants", "var/lib"];
  expect(open.map(modeOf)).toEqual(open.map(() => "755"));
  expect([DATA, `${DATA}/hooks`].map(modeOf)).toEqual(["700", "755"]);
});

test("`setup --libvirt --root` refuses a host that enforces SELinux, because it cannot test it", async () => {
  put(ENFORCE, "1");
  expect(await setUp("--libvirt")).toMatchObject({
    code: 2,
    stderr: expect.stringMatching(/enforces SELinux/),
  });
  expect(existsSync(join(root, HOOK_PATH))).toBe(false);
});

test("under SELinux without Sojourn's module, an update renews the hook only if a domain has left the host", async () => {
  put(ENFORCE, "1");
  put(HOOK_PATH, earlierHook(DATA));
  await setUp("--service");
  expect(hook()).toBe(earlierHook(DATA));
  put(`${DATA}/libvirt/elsewhere/6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001`, "away\n");
  await setUp("--service");
  expect(hook()).toBe(hookText(DATA, MARK));
});
