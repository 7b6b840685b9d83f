/** `sojourn doctor` on a host whose libvirt gives recorded answers. */

import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, onTestFinished } from "vitest";
import { examineLibvirt } from "../../../../node/cli/doctor/libvirt.ts";
import { HOOK_PATH, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { MARK } from "../../../../node/system/marked-file.ts";
import { RecordedHost, VERSIONS } from "./recorded-host.ts";

describe.each(VERSIONS)("doctor with libvirt %s", (version) => {
  let host: RecordedHost;

  beforeEach(() => {
    const root = mkdtempSync(join(tmpdir(), "sojourn-doctor-"));
    host = new RecordedHost(root, version, join(root, "pool"));
    host.makeImages();
    host.put("etc/libvirt/qemu.conf", "");
    host.put("images/web.img", "");
    host.put(HOOK_PATH, hookText("/data", MARK));
  });

  afterEach(() => rmSync(host.root, { recursive: true }));

  async function troubles(): Promise<string[]> {
    const options = { socketFolder: host.socketFolder, imageFolder: "/images", dataDir: "/data" };
    const findings = await examineLibvirt(options, host.root);
    return findings.filter(({ state }) => state !== "ok").map(({ found, remedy }) => `${found}; ${remedy}`);
  }

  it("finds nothing against a domain that virt-install has made", async () => {
    expect(await troubles()).toEqual([]);
  });

  it("advises free page reporting until the VM's definition has it", async () => {
    const options = { socketFolder: host.socketFolder, imageFolder: "/images", dataDir: "/data" };
    const advice = async () =>
      (await examineLibvirt(options, host.root)).filter(({ what }) => what === "free memory");
    expect(await advice()).toMatchObject([{ state: "ok", found: "not reported by web" }]);
    host.change("dumpxml--inactive", (xml) => xml.replace("<memballoon", "$& freePageReporting='on'"));
    expect(await advice()).toEqual([]);
  });

  it("says that libvirt does not run", async () => {
    host.server.stop();
    expect(await troubles()).toEqual([
      expect.stringMatching(/^libvirt does not run on this host.*start libvirt/),
    ]);
  });

  it("advises a restart, not a start, of a libvirt that is silent", async () => {
    const silent = createServer((socket) => socket.resume()).listen(join(host.root, "libvirt-sock"));
    onTestFinished(() => void silent.close());
    await once(silent, "listening");
    const options = { socketFolder: host.root, imageFolder: "/images", dataDir: "/data" };
    expect(await examineLibvirt(options, host.root, 100)).toMatchObject([
      { found: "libvirt has not answered for 0.1 s", remedy: expect.stringContaining("systemctl restart") },
    ]);
    // The volumes are examined outside libvirt's time limit.
    expect(await examineLibvirt({ ...options, zfsDataset: "no/such" }, host.root, 100)).toMatchObject([
      { what: "libvirt" },
      { what: "libvirt's volumes", state: "missing" },
    ]);
  });

  it("names the line that keeps a domain from moving, and the remedy", async () => {
    host.change("dumpxml--migratable", (xml) => xml.replace("</devices>", "<hostdev type='usb'/></devices>"));
    expect(await troubles()).toEqual([expect.stringMatching(/^web: line \d+ .*<hostdev.*detach-device/)]);
  });

  it("names an emulated domain whose QEMU is too old", async () => {
    host.put("answers/qemu-version", "7.2.19");
    expect(await troubles()).toEqual([expect.stringMatching(/^web: without KVM, QEMU 9.0/)]);
  });

  it("notices a hook for another data folder, and a missing folder for images", async () => {
    host.put(HOOK_PATH, hookText("/old", MARK));
    host.remove("images");
    expect(await troubles()).toEqual([
      expect.stringMatching(/another data folder; sojourn setup --libvirt/),
      expect.stringMatching(/there is no \/images/),
    ]);
  });
});
