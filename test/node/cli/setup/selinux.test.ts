/**
 * Tests `setup --libvirt` and `doctor` on a host with SELinux. The host is a folder, and SELinux's tools are stand-ins.
 * `npm run testnet -- kvm --selinux` has the real ones.
 */

import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { examineSelinux } from "../../../../node/cli/doctor/selinux.ts";
import { stepsToSetUp, stepsToUndo } from "../../../../node/cli/setup/host-entries.ts";
import { libvirtEntries } from "../../../../node/cli/setup/libvirt.ts";
import {
  installAndTest,
  refuseHomeProgram,
  runConfined,
  type SelinuxHost,
  unloadCommands,
} from "../../../../node/cli/setup/selinux.ts";
import { HOOK_PATH, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { REPORT_PATH } from "../../../../node/hypervisors/libvirt/selinux-causes.ts";
import {
  POLICY_PATH,
  policyText,
  settingsUnlessSelinux,
} from "../../../../node/hypervisors/libvirt/selinux-policy.ts";
import { MARK } from "../../../../node/system/marked-file.ts";
import { AUDIT_LOG } from "../../../../node/system/selinux-denials.ts";

const DATA = "/var/lib/sojourn";
const IMAGES = "/srv/disks";
const ENFORCE = "sys/fs/selinux/enforce";

let host: SelinuxHost;
/** The text of the loaded module. */
let loaded: string | undefined;
let types: Record<string, string>;

beforeEach(() => {
  const root = mkdtempSync(join(tmpdir(), "sojourn-selinux-"));
  host = { root, dataDir: DATA, imageFolder: IMAGES, run, test: async () => undefined };
  loaded = undefined;
  types = { [IMAGES]: "virt_image_t", [`${DATA}/leases`]: "var_lib_t" };
  put(ENFORCE, "1");
  put("etc/libvirt/qemu.conf", "");
  put(AUDIT_LOG, "");
  put(`${DATA}/leases/mark`, "");
});
afterEach(() => rmSync(host.root, { recursive: true }));

async function run(words: readonly string[]): Promise<string> {
  const [program, option] = words;
  if (option === "--install") loaded = read(POLICY_PATH);
  if (option === "--remove") loaded = undefined;
  if (option === "--list-modules") return loaded ? "sojourn\nvirt" : "virt";
  const isMissing = (word: string): boolean => word.startsWith("/") && !existsSync(join(host.root, word));
  if (program === "restorecon" && words.some(isMissing)) throw new Error("No such file or directory");
  if (program === "restorecon" && loaded) types[`${DATA}/leases`] = "virt_var_lib_t";
  if (program === "stat") return `system_u:object_r:${types[words.at(-1)!] ?? ""}:s0`;
  return program === "systemctl" ? "77" : "";
}

function put(path: string, text: string): void {
  mkdirSync(dirname(join(host.root, path)), { recursive: true });
  writeFileSync(join(host.root, path), text);
}

function read(path: string): string | undefined {
  return existsSync(join(host.root, path)) ? readFileSync(join(host.root, path), "utf8") : undefined;
}

/** `what`: the source's type, the target's type, the class, and the object's name as the kernel writes it. */
function deny(what: string, { atMs = Date.now() + 1000, permissive = 0 } = {}): void {
  const [source, target, kind, name] = what.split(" ");
  const labels = `scontext=system_u:system_r:${source}:s0:c1,c2 tcontext=system_u:object_r:${target}:s0`;
  put(
    AUDIT_LOG,
    `type=AVC msg=audit(${atMs / 1000}:9): avc:  denied  { read } for  pid=5 comm="x" ${name} ${labels} tclass=${kind} permissive=${permissive}\n`,
  );
}

function setUp(test = host.test): Promise<void> {
  return installAndTest(stepsToSetUp(libvirtEntries(DATA, host.root), host.root), { ...host, test });
}

function failing(denial = 'svirt_t svirt_t unix_stream_socket path="/d/sojourn"'): () => Promise<void> {
  return async () => {
    deny(denial);
    throw new Error("no socket");
  };
}

async function doctor(): Promise<string> {
  return (await examineSelinux(host))
    .map(({ state, found, remedy }) => `${state}: ${found} | ${remedy}`)
    .join("\n");
}

describe("setup", () => {
  it("loads the module and installs the hook before its test, and then `create` and `doctor` accept the host", async () => {
    expect(await doctor()).toMatch(/^missing: .*without Sojourn's module \| sojourn setup --libvirt/);
    expect(() => settingsUnlessSelinux("{}", host.root)).toThrow(/enforces SELinux/);
    await setUp(async () =>
      expect([loaded, read(HOOK_PATH)]).toEqual([policyText(DATA), hookText(DATA, MARK)]),
    );
    expect(await doctor()).toMatch(/^ok/);
    expect(settingsUnlessSelinux("{}", host.root)).toBe("{}");
    expect(unloadCommands(stepsToUndo(libvirtEntries(DATA, host.root), host.root))).toEqual([
      ["semodule", "--remove", "sojourn"],
    ]);
  });

  it("undoes itself if the test fails, and `doctor` names the report until a test passes", async () => {
    await expect(setUp(failing())).rejects.toMatchObject({ code: "SETUP_SELINUX" });
    expect([loaded, read(POLICY_PATH), read(HOOK_PATH)]).toEqual([undefined, undefined, undefined]);
    expect(read(REPORT_PATH)).toMatch(/^no socket.*avc: {2}denied/s);
    expect(await doctor()).toMatch(/failed: no socket \| .*send \/var\/log\/sojourn-selinux.txt/);
    await setUp(async () => put(AUDIT_LOG, ""));
    expect(await doctor()).toMatch(/^ok/);
  });

  it("keeps an earlier hook and module if the test fails: VMs may have left the host", async () => {
    put(HOOK_PATH, `# ${MARK}`);
    put(POLICY_PATH, `; ${MARK}`);
    await expect(setUp(failing())).rejects.toThrow();
    expect([loaded, read(HOOK_PATH)]).toEqual([`; ${MARK}`, `# ${MARK}`]);
    await setUp();
    await expect(setUp(failing())).rejects.toThrow();
    expect([loaded, read(HOOK_PATH)]).toEqual([policyText(DATA), hookText(DATA, MARK)]);
  });

  it("keeps the hook on a permissive host, although the test fails", async () => {
    put(ENFORCE, "0");
    await setUp(failing());
    expect([read(HOOK_PATH), await doctor()]).toEqual([hookText(DATA, MARK), ""]);
  });

  it("refuses a program that systemd may not run", () => {
    expect(() => refuseHomeProgram([join("/home", "ada/bin/node")], host.root)).toThrow("home folder");
    expect(() => refuseHomeProgram(["/usr/bin/sojourn"], host.root)).not.toThrow();
  });

  it("labels the real path of a linked data folder, whatever its name", () => {
    mkdirSync(join(host.root, 'ü "a".b'));
    symlinkSync('ü "a".b', join(host.root, "link"));
    expect(policyText(join(host.root, "link"))).toContain(
      String.raw`/\xc3\xbc\x20\x22a\x22\.b/leases(/.*)?"`,
    );
  });

  it("gives SELinux's tools no socket, and reports their errors", async () => {
    const streams = [0, 1, 2].map((fd) => `/proc/self/fd/${fd}`);
    expect(await runConfined(["readlink", ...streams])).toMatch(/^\/dev\/null\npipe:.*\npipe:/);
    await expect(runConfined(["ls", "/no such"])).rejects.toThrow("No such file");
  });
});

describe("doctor", () => {
  beforeEach(() => setUp());

  it("finds an unloaded module and a wrong label, and its remedy mends both", async () => {
    types[`${DATA}/leases`] = "var_lib_t";
    expect(await doctor()).toContain("leases has the label var_lib_t");
    loaded = undefined;
    expect(await doctor()).toContain("without Sojourn's module");
    await setUp();
    expect(await doctor()).toMatch(/^ok/);
  });

  it("checks the labels of the image folder and of the daemon", async () => {
    types[IMAGES] = "var_t";
    expect(await doctor()).toContain("-t virt_image_t '/srv/disks(/.*)?'; restorecon -R /srv/disks");
    types[IMAGES] = "nfs_t";
    expect(await doctor()).toContain("setsebool -P virt_use_nfs on");
    put("sys/fs/selinux/booleans/virt_use_nfs", "1 1");
    put("proc/77/attr/current", "system_u:system_r:unconfined_service_t:s0\0");
    expect(await doctor()).toMatch(/^ok/);
    put("proc/77/attr/current", "system_u:system_r:init_t:s0\0");
    expect(await doctor()).toContain("confined, as init_t");
  });

  it.each([
    ['svirt_t initrc_t unix_stream_socket path="/d/m-0123abcd"', /Sojourn's socket.*restart sojourn/],
    [
      `svirt_tcg_t initrc_t unix_stream_socket path=${Buffer.from("/a b/sojourn").toString("hex")}`,
      /Sojourn's socket/,
    ],
    ['virtqemud_t var_lib_t dir name="elsewhere"', /hook.*setup --libvirt/],
    ['virtd_t svirt_image_t fifo_file name=""', /arriving VM's memory/],
    ['svirt_t nfs_t file name="sojourn-1-vda.img"', /virt_use_nfs/],
    ['dnsmasq_t var_lib_t dir name="sojourn"', /dnsmasq_t.*ausearch/],
    ['httpd_t var_t file name="index.html"', /^ok/],
  ])("explains the denial %s", async (denial, expected) => {
    deny(denial);
    expect(await doctor()).toMatch(expected);
  });

  it.each([{ permissive: 1 }, { atMs: Date.now() - 60_000 }])(
    "passes over a denial with %o",
    async (options) => {
      deny('virtd_t var_lib_t dir name="elsewhere"', options);
      expect(await doctor()).toMatch(/^ok/);
    },
  );
});
