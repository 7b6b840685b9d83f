/** Tests the modes and owners of the files that the daemon creates in libvirt's folders, under the unit's umask. */

import {
  chmodSync,
  chownSync,
  existsSync,
  lchownSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  statSync,
  symlinkSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { gzipSync } from "node:zlib";
import { afterEach, beforeEach, describe, expect, it, onTestFinished } from "vitest";
import { needsTunnel } from "../../../../node/hypervisors/libvirt/migration-tunnel.ts";
import { LibvirtSockets, type ServeExports } from "../../../../node/hypervisors/libvirt/sockets.ts";
import { ExportRegistry } from "../../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../../storage/nbd/server.ts";
import { RecordedHost } from "./recorded-host.ts";

const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";
const TPMS = "/var/lib/libvirt/swtpm";
const QEMU = "/var/lib/libvirt/qemu";
const IS_ROOT = process.geteuid?.() === 0;
const packed = (text: string): string => gzipSync(text).toString("base64");
const STATE = { mark: "theirs", nvram: packed("variables"), tpm2: packed("keys") };

let host: RecordedHost;
let umask: number;

beforeEach(() => {
  host = new RecordedHost(mkdtempSync(join(tmpdir(), "lv-")), "9.0", "/images");
  umask = process.umask(0o077);
});

afterEach(() => {
  process.umask(umask);
  rmSync(host.root, { recursive: true });
});

function modeOf(path: string): string {
  return (statSync(join(host.root, path)).mode & 0o777).toString(8);
}

function makeFolders(...paths: string[]): void {
  for (const path of paths) mkdirSync(join(host.root, path), { recursive: true });
}

describe("the UEFI variables and the TPM of an arriving VM", () => {
  it("are private files in folders that QEMU and swtpm can enter", async () => {
    await host.states.write(UUID, STATE);
    const files = [host.states.nvramOf(UUID), `${TPMS}/${UUID}/tpm2/tpm2-00.permall`];
    expect(files.map(modeOf)).toEqual(["600", "600"]);
    expect([TPMS, `${TPMS}/${UUID}`, ...files.map(dirname)].map(modeOf)).toEqual([
      "711",
      "711",
      "711",
      "711",
    ]);
  });

  it.skipIf(!IS_ROOT)("keep the owner and mode of the files and folders that were there", async () => {
    const nvram = host.put(host.states.nvramOf(UUID), "old");
    chownSync(nvram, 64055, 64054);
    chmodSync(nvram, 0o640);
    chmodSync(dirname(nvram), 0o750);
    await host.states.write(UUID, STATE);
    expect(host.read(host.states.nvramOf(UUID))).toBe("variables");
    expect(statSync(nvram)).toMatchObject({ uid: 64055, gid: 64054, mode: 0o100640 });
    expect(modeOf(`${QEMU}/nvram`)).toBe("750");
  });

  it.skipIf(!IS_ROOT)("are not read through a link that QEMU's user has made", async () => {
    const path = `${QEMU}/nvram/web_VARS.fd`;
    const firmware = {
      loader: "",
      template: "",
      isChosen: true,
      nvram: { path, format: "raw" },
      tpm: undefined,
    };
    makeFolders(dirname(path));
    symlinkSync(host.put("/srv/vars", "variables"), join(host.root, path));
    expect((await host.states.read(UUID, [firmware]))?.nvram).toBe(STATE.nvram);
    lchownSync(join(host.root, path), 64055, 64055);
    await expect(host.states.read(UUID, [firmware])).rejects.toThrow("is a link");
  });
});

describe("the sockets for a VM's QEMU", () => {
  function socketsOf(name: string, serve?: ServeExports): LibvirtSockets {
    host.put("answers/domid", "3\n");
    host.put("answers/domname", `${name}\n`);
    const server = new NbdServer({ exports: new ExportRegistry() });
    onTestFinished(() => server.stop());
    return new LibvirtSockets(host.libvirt, serve ?? ((unixPath) => server.listen({ unixPath })), host.root);
  }

  it("can be opened by QEMU's user", async () => {
    makeFolders(`${QEMU}/domain-3-web`);
    const stream = await socketsOf("web").openStream(UUID);
    onTestFinished(stream.over);
    expect(modeOf(stream.uri.slice(`unix:${host.root}`.length))).toBe("666");
    expect(modeOf(`${QEMU}/domain-3-web/sojourn`)).toBe("666");
  });

  it.each([
    ["web2", "web2"],
    ["a-name-of-more-than-twenty", "a-name-of-more-than-"],
    ["büro-mit-einem-langen-namen", "büro-mit-einem-lange"],
    ["büro-mit-einem-langen-namen", "büro-mit-einem-lang"],
  ])("are in the folder of %s, not in one that another VM with its id has left", async (name, short) => {
    makeFolders(`${QEMU}/domain-3-a`, `${QEMU}/domain-3-web`);
    const sockets = socketsOf(name);
    await expect(sockets.of(UUID)).rejects.toThrow("libvirt has no folder");
    makeFolders(`${QEMU}/domain-3-${short}`);
    expect((await sockets.of(UUID)).folder).toBe(join(host.root, QEMU, `domain-3-${short}`));
  });

  it("have their guest's labels under SELinux, where memory arrives by a tunnel", async () => {
    const [label, imageLabel] = ["system_r:svirt_t", "object_r:svirt_image_t"].map(
      (it) => `system_u:${it}:s0:c1,c2`,
    );
    const own = `<seclabel model='selinux'><label>${label}</label><imagelabel>${imageLabel}</imagelabel></seclabel>`;
    host.put(
      "answers/dumpxml",
      `<domain><seclabel model='dac'><label>+1:+1</label></seclabel>${own}</domain>`,
    );
    host.put("/sys/fs/selinux/enforce", "1");
    const files = ["sockcreate", "fscreate"].map((name) => host.put(`/proc/thread-self/attr/${name}`, ""));
    const labels = (): string[] => files.map((path) => readFileSync(path, "utf8"));
    makeFolders(`${QEMU}/domain-3-web`);
    const server = new NbdServer({ exports: new ExportRegistry() });
    onTestFinished(() => server.stop());
    let whenCreated: unknown;
    const sockets = socketsOf("web", (unixPath, labelled) =>
      server.listen({ unixPath }, (create) =>
        labelled(() => {
          create();
          whenCreated = existsSync(unixPath) && labels();
        }),
      ),
    );
    await sockets.of(UUID);
    expect(whenCreated).toEqual([label, imageLabel]);
    host.put("/proc/thread-self/attr/sockcreate", "");
    (await sockets.openStream(UUID)).over();
    expect(labels(), "both were set, and set back").toEqual(["\n", "\n"]);
    expect(needsTunnel("<domain/>", { major: 9, minor: 0, micro: 0 }, host.root)).toBe(true);
  });

  it("change the mode of no file that a link in their place leads to", async () => {
    makeFolders(`${QEMU}/domain-3-web`);
    const secret = host.put("/etc/secret", "");
    const sockets = socketsOf("web", async (path) => symlinkSync(secret, path));
    await expect(sockets.of(UUID)).rejects.toThrow("another program has replaced");
    expect(modeOf("/etc/secret")).toBe("600");
  });
});
