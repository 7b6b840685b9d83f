import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { xlConfig } from "../../../../node/hypervisors/xen/xl-config.ts";

const SPEC: DomainSpec = {
  id: "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11",
  name: "web",
  memoryBytes: 96 << 20,
  config: "{}",
  vbds: [
    { name: "root", sizeBytes: 1 << 30, socketPath: "/run/x", exportName: "root-1-abc" },
    { name: "data", sizeBytes: 1 << 20, socketPath: "/run/x", exportName: "data-1-def" },
  ],
};

describe("when the xl configuration of a domain is written", () => {
  let folder: string;
  beforeAll(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-xl-"));
    for (const name of ["vmlinuz", "initrd.gz"]) writeFileSync(join(folder, name), "");
  });
  afterAll(() => rmSync(folder, { recursive: true }));

  function configOf(settings: object, spec: Partial<DomainSpec> = {}): string {
    const config = parseXenConfig(JSON.stringify(settings));
    return xlConfig({ ...SPEC, ...spec }, config, { xl: "xl", kernelFolder: folder, configFolder: folder });
  }

  it("xl makes a generation ID for a guest that boots, and leaves that of an arriving guest alone", () => {
    const settings = { type: "hvm", options: { ms_vm_genid: "generate" } };
    expect(configOf(settings)).toContain('ms_vm_genid = "generate"');
    const host = { xl: "xl", kernelFolder: folder, configFolder: folder };
    expect(xlConfig(SPEC, parseXenConfig(JSON.stringify(settings)), host, {})).not.toContain("ms_vm_genid");
  });

  it("each disk in an xl configuration names the domain and its vbd, and nothing of the host", () => {
    expect(configOf({})).toContain(
      'disk = [ "format=raw, vdev=xvda, access=rw, backendtype=phy, script=block-sojourn, ' +
        'target=0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11/root", ' +
        '"format=raw, vdev=xvdb, access=rw, backendtype=phy, script=block-sojourn, ' +
        'target=0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11/data" ]',
    );
  });

  it("an xl configuration with qdisks gives their QEMU a QMP socket, and leaves the domain's end to Sojourn", () => {
    const text = configOf({ backend: "qdisk", vdevs: ["xvda1"] }, { vbds: SPEC.vbds.slice(0, 1) });
    const folder = `/run/sojourn/xen/${SPEC.id}/begin`;
    for (const line of [
      `disk = [ "format=raw, vdev=xvda1, access=rw, backendtype=qdisk, target=${folder}/root" ]`,
      `device_model_args = [ "-qmp", "unix:${folder}/.qmp,server=on,wait=off" ]`,
      'on_poweroff = "preserve"',
      'on_reboot = "preserve"',
    ]) {
      expect(text.split("\n")).toContain(line);
    }
  });

  it("an xl configuration has the quotes of the kernel's command line", () => {
    const text = configOf({ kernel: "vmlinuz", append: 'ro init="/sbin/init"' });
    expect(text).toContain('extra = "ro init=\\"/sbin/init\\""');
  });

  it("an xl configuration has the domain's id, name, memory, processors, kernel and command line", () => {
    const text = configOf({
      kernel: "vmlinuz",
      initrd: "initrd.gz",
      append: "root=/dev/xvda quiet",
      cpus: 2,
    });
    for (const line of [
      'uuid = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11"',
      'name = "web"',
      'type = "pvh"',
      "memory = 96",
      "vcpus = 2",
      `kernel = "${join(folder, "vmlinuz")}"`,
      `ramdisk = "${join(folder, "initrd.gz")}"`,
      'extra = "root=/dev/xvda quiet"',
    ]) {
      expect(text.split("\n")).toContain(line);
    }
  });

  it("an xl configuration has the domain's disk names, network cards and further settings", () => {
    const vif = { mac: "00:16:3e:00:00:01", bridge: "br0", type: "vif", rate: "10Mb/s" };
    const options = { localtime: 1, boot: "cd" };
    const text = configOf({
      vdevs: ["xvda1", "hdc"],
      vifs: [vif],
      options,
      bootloader: "pygrub",
      type: "pv",
    });
    expect(text).toContain("vdev=xvda1,");
    expect(text).toContain("vdev=hdc,");
    for (const line of [
      'vif = [ "mac=00:16:3e:00:00:01, bridge=br0, type=vif, rate=10Mb/s" ]',
      "localtime = 1",
      'boot = "cd"',
      'bootloader = "pygrub"',
    ]) {
      expect(text.split("\n")).toContain(line);
    }
  });

  it("an xl configuration has read-only disks, and CD-ROM drives with the images that this host has", () => {
    writeFileSync(join(folder, "tools.iso"), "");
    const cdroms = [
      { vdev: "hdc", image: "tools.iso" },
      { vdev: "hdd", image: "away.iso" },
    ];
    const text = configOf({ type: "hvm", readOnly: ["xvda"], noDiscard: ["xvdb"], cdroms });
    expect(text).toContain("vdev=xvda, access=ro, backendtype=phy");
    expect(text).toContain("vdev=xvdb, access=rw, no-discard, backendtype=phy");
    expect(text).toContain(`"vdev=hdc, devtype=cdrom, access=ro, target=${join(folder, "tools.iso")}"`);
    expect(text).toContain('"vdev=hdd, devtype=cdrom, access=ro, target="');
  });

  it("an xl configuration has a virtual screen if the domain has no graphics card", () => {
    const options = { vnc: 1, keymap: "de" };
    expect(configOf({ options })).toContain('vfb = [ "vnclisten=127.0.0.1, vncunused=1, vnc=1, keymap=de" ]');
    expect(configOf({ options, type: "hvm" })).not.toContain("vfb");
  });

  it("an xl configuration keeps a crashed domain unless the domain's settings want a restart", () => {
    expect(configOf({})).toContain('on_crash = "preserve"');
    expect(configOf({ options: { on_crash: "restart" } })).toContain('on_crash = "restart"');
  });

  it("an xl configuration pins the domain only to processors that this host has", () => {
    const config = parseXenConfig(JSON.stringify({ options: { cpus: "2-5", cpus_soft: ["0", "7"] } }));
    const host = { xl: "xl", kernelFolder: folder, configFolder: folder };
    const linesOn = (processors: number) =>
      xlConfig(SPEC, config, { ...host, processors }).match(/^cpus.*$/gm);
    expect(linesOn(8)).toEqual(['cpus = "2-5"', 'cpus_soft = ["0","7"]']);
    expect(linesOn(3)).toEqual(['cpus = "2-5"']);
    expect(linesOn(2)).toBe(null);
  });

  it.each([
    ["qdisks of an HVM guest, whose disks are emulated, too", { type: "hvm", backend: "qdisk" }],
    ["a boot loader of a peer's choice", { bootloader: "/tmp/x" }],
    ["a further setting that runs a program", { options: { device_model_override: "/tmp/x" } }],
    ["a screen that listens to a network", { options: { vnclisten: "0.0.0.0" } }],
    ["a disk's name that contains a script", { vdevs: ["xvda, script=/tmp/x"] }],
    ["a command line that contains a quote and a new line", { append: 'x" \ndisk = []' }],
    ["a kernel outside the host's folder", { kernel: "../../etc/shadow" }],
    ["an image outside the host's folder", { cdroms: [{ vdev: "hdc", image: "../../etc/shadow" }] }],
    [
      "an IP address that contains a quote",
      { vifs: [{ mac: "00:16:3e:00:00:01", ip: '1", script=/tmp/x' }] },
    ],
    ["a network script of a peer's choice", { vifs: [{ mac: "00:16:3e:00:00:01", script: "/tmp/x" }] }],
    ["an unknown setting", { device_model_override: "/tmp/x" }],
    [
      "a bridge's name that contains a script",
      { vifs: [{ mac: "00:16:3e:00:00:01", bridge: "x, script=/tmp/x" }] },
    ],
  ])("the settings of a Xen domain are refused with %s", (_what, settings) => {
    expect(() => configOf(settings)).toThrow(/HYPERVISOR_BAD_SPEC/);
  });

  it.each([
    ["a name that contains a quote", { name: 'w"' }],
    ["a name that xl would take for one of its own", { name: "web--incoming" }],
    ["an id that is no UUID", { id: "web" }],
    ["memory that is no whole number of MiB", { memoryBytes: (96 << 20) + 1 }],
  ])("a Xen domain with %s is refused", (_what, spec) => {
    expect(() => configOf({}, spec)).toThrow(/HYPERVISOR_BAD_SPEC/);
  });

  it("a Xen domain whose kernel is missing is refused, and the error says where to put the kernel", () => {
    expect(() => configOf({ kernel: "missing" })).toThrow(/put the VM's kernel/);
  });
});
