/** Tests how `sojourn setup` installs and renews libvirt's hook, and what is refused where SELinux is enforced. */

import { execFileSync, spawnSync } from "node:child_process";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { examineMount } from "../../../../node/cli/doctor/storage.ts";
import { dataMountOf } from "../../../../node/cli/setup/data-mount.ts";
import { keyFile } from "../../../../node/config/data-folder.ts";
import { HOOK_PATH, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { MARK } from "../../../../node/system/marked-file.ts";
import { mayMount } from "../../../privileges.ts";
import { EXECUTABLE, type Outcome, runSojourn } from "../run-sojourn.ts";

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

test.skipIf(!mayMount())(
  "the hook lets no VM start while a data folder without a line in fstab is not mounted",
  async () => {
    // The hook runs in this machine's root, so the data folder has the same path in both.
    const mount = join(root, "tank data");
    const dataDir = join(mount, "sojourn");
    mkdirSync(mount);
    const start = (text: string) => {
      put("hook", text);
      return spawnSync("sh", [join(root, "hook"), "web", "prepare"], {
        input: "<domain/>",
        encoding: "utf8",
      });
    };
    execFileSync("mount", ["-t", "tmpfs", "none", mount]);
    let text: string;
    try {
      expect((await setUp("--libvirt", "--data-dir", "/tank data/sojourn")).code).toBe(0);
      expect(hook()).toBe(hookText("/tank data/sojourn", MARK, "/tank data"));
      text = hookText(dataDir, MARK, dataMountOf(dataDir, "/"));
      expect(start(text)).toMatchObject({ status: 0, stderr: "" });
    } finally {
      execFileSync("umount", [mount]);
    }
    const { status, stderr } = start(text);
    expect(status).toBe(1);
    expect(stderr).toContain(`${mount} is not mounted`);
    expect(stderr).toContain("`sojourn setup --libvirt`");
    expect(start(hookText(dataDir, MARK, dataMountOf(dataDir, "/"))).status).toBe(0);
  },
);

test.each(["--libvirt", "--service"])(
  "`setup %s` keeps the hook's mount until the data folder is there without it",
  async (option) => {
    const dataDir = "/o'tank/sojourn";
    const guarded = hookText(dataDir, MARK, "/o'tank");
    put(HOOK_PATH, `${guarded}# of an earlier version\n`);
    expect((await setUp(option, "--data-dir", dataDir)).code).toBe(0);
    expect(hook()).toBe(guarded);
    put(keyFile(dataDir), "a key");
    await setUp(option, "--data-dir", dataDir);
    expect(hook()).toBe(hookText(dataDir, MARK));
  },
);

test("the mount of another data folder does not pass into the hook", async () => {
  put(HOOK_PATH, hookText("/tank/sojourn", MARK, "/tank"));
  await setUp("--libvirt");
  expect(hook()).toBe(hookText(DATA, MARK));
});

test.each([
  ["moved", undefined, "/srv/new"],
  ["copied", "a key", "/srv/new"],
  ["that of another host", "another key", DATA],
])(
  "the service gets a data folder that is %s: the hook then reads the right one",
  async (_, oldKey, read) => {
    await setUp("--service", "--libvirt");
    if (oldKey !== undefined) put(keyFile(DATA), oldKey);
    put(keyFile("/srv/new"), "a key");
    expect((await setUp("--service", "--data-dir", "/srv/new")).code).toBe(0);
    expect(hook()).toBe(hookText(read, MARK));
  },
);

test("the hook follows a data folder whose new place a drop-in names", async () => {
  await setUp("--service", "--libvirt");
  put(keyFile("/srv/new"), "a key");
  put("etc/systemd/system/sojourn.service.d/own.conf", "ExecStart=/usr/bin/sojourn up --data-dir /srv/new\n");
  await setUp("--service", "--data-dir", "/srv/new");
  expect(hook()).toBe(hookText("/srv/new", MARK));
});

test("a new host's data folder does not take over the hook of one that is not mounted", async () => {
  await setUp("--service", "--data-dir", "/tank/s");
  const guarded = hookText("/tank/s", MARK, "/tank");
  put(HOOK_PATH, guarded);
  put(keyFile("/srv/new"), "a new key");
  await setUp("--service", "--data-dir", "/srv/new");
  expect(hook()).toBe(guarded);
});

test("without `--data-dir`, the units and the hook keep the service's data folder", async () => {
  await setUp("--service", "--libvirt", "--data-dir", "/srv/own");
  const args = ["setup", "--service", "--libvirt", "--yes", "--json", "--program", "/usr/bin/sojourn"];
  const { stdout } = await runSojourn([...args, "--root", root], { env: { SOJOURN_DATA: "" } });
  expect(JSON.parse(stdout)).toEqual({ steps: [], done: false });
});

test("the data folder may be a link to the place where it was moved", async () => {
  put(keyFile("/srv/new"), "a key");
  mkdirSync(join(root, dirname(DATA)), { recursive: true });
  symlinkSync("../../srv/new", join(root, DATA));
  expect(await setUp("--service")).toMatchObject({ code: 0, stderr: "" });
  expect(existsSync(join(root, "srv/new/hooks/README"))).toBe(true);
});

const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";

test.each([
  ["a VM has left", `/srv/own/libvirt/elsewhere/${UUID}`, "away\n", "`sojourn destroy VM --purge`"],
  [
    "a VM has failover",
    `/srv/own/leases/${UUID}`,
    JSON.stringify({ hypervisor: "libvirt", uuid: UUID }),
    "`sojourn end failover VM`",
  ],
  [
    "its folder is not mounted",
    "etc/fstab",
    "# none\n/dev/sdb1\t/srv/  xfs defaults\n",
    "/srv is not mounted",
  ],
])("`--undo` keeps the hook if %s, whichever data folder is named", async (_, path, text, words) => {
  await setUp("--libvirt", "--data-dir", "/srv/own");
  put(path, text);
  expect(await setUp("--libvirt", "--undo")).toMatchObject({
    code: 1,
    stderr: expect.stringContaining(words),
  });
  expect(hook()).toBe(hookText("/srv/own", MARK));
  rmSync(join(root, path));
  expect((await setUp("--libvirt", "--undo")).code).toBe(0);
  expect(existsSync(join(root, HOOK_PATH))).toBe(false);
});

test("`doctor` does not take a data folder that is not mounted for a new host", () => {
  expect(examineMount("/tank data/s", root)).toBeUndefined();
  put("etc/fstab", "/dev/sda1 / ext4\n#/dev/sdc /tank\\040data/s xfs\n/dev/sdb /tank\\040data xfs\n");
  expect(examineMount("/tank data/s", root)).toMatchObject({
    found: "/tank data, which holds /tank data/s, is not mounted",
    isNeeded: true,
  });
  expect(examineMount("/tank data 2/s", root)).toBeUndefined();
});

test.skipIf(!mayMount())("`init` writes no key below a mount point of fstab that is not mounted", () => {
  put("fstab", `/dev/none ${root}/disk xfs defaults\n`);
  const command = [process.execPath, EXECUTABLE, "init", "--data-dir", join(root, "disk/data")];
  const script = 'mount --bind "$0" /etc/fstab && exec "$@"';
  const args = ["--mount", "sh", "-c", script, join(root, "fstab"), ...command];
  const { status, stderr } = spawnSync("unshare", args, { encoding: "utf8" });
  expect({ status, stderr }).toEqual({ status: 2, stderr: expect.stringContaining("disk is not mounted") });
  expect(existsSync(join(root, "disk"))).toBe(false);
});

test.skipIf(!mayMount())("the hook asks for no mount that only `setup`'s sandbox has", () => {
  mkdirSync(join(root, DATA), { recursive: true });
  const place = ["--root", root, "--program", "/usr/bin/sojourn", "--data-dir", DATA];
  const command = [process.execPath, EXECUTABLE, "setup", "--yes", "--libvirt", ...place];
  const script = 'mount --bind "$0" "$0" && exec "$@"';
  execFileSync("unshare", ["--mount", "sh", "-c", script, join(root, DATA), ...command]);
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
