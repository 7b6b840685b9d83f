import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, it, onTestFinished } from "vitest";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { ownConfig } from "../../../../node/hypervisors/xen/received-config.ts";
import { xlConfig } from "../../../../node/hypervisors/xen/xl-config.ts";
import { layerName } from "../../../../protocol/layers.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const HOST = { xl: "xl", kernelFolder: "/kernels", configFolder: "/cfg" };
const MAC = "00:16:3e:00:00:01";
const OTHER_MAC = "00:16:3e:00:00:07";
const SPEC: DomainSpec = {
  id: ID,
  name: "web",
  memoryBytes: 96 << 20,
  config: JSON.stringify({ kernel: "vmlinuz", cpus: 2, vifs: [{ mac: MAC, bridge: "br7" }] }),
  vbds: [{ name: "root", sizeBytes: 1 << 30, socketPath: "/run/x", exportName: "root-1-abc" }],
};
const DISK = { pdev_path: `${ID}/root`, vdev: "xvda", backend: "phy", format: "raw", readwrite: 1 };
const NIC = { devid: 0, mac: MAC, bridge: "br7", nictype: "vif" };
/** The configuration that xl sends of a domain that has not changed since it was created. */
const CONFIG = {
  c_info: { type: "pvh", name: "web", uuid: ID, run_hotplug_scripts: "True" },
  b_info: {
    max_vcpus: 2,
    avail_vcpus: [0, 1],
    max_memkb: 98304,
    target_memkb: 98304,
    kernel: "/elsewhere/vmlinuz",
    "type.pvh": {},
    arch_x86: { msr_relaxed: "False" },
  },
  disks: [DISK],
  nics: [NIC],
  on_reboot: "restart",
  on_crash: "preserve",
};

function own(config: unknown, spec = SPEC): string[] {
  const text = typeof config === "string" ? config : JSON.stringify(config);
  return ownConfig(`${text}\0`, { spec, host: HOST, mayJoin: (network) => network === "bridge:br8" }).split(
    "\n",
  );
}

function withMachine(more: object): object {
  return { ...CONFIG, b_info: { ...CONFIG.b_info, ...more } };
}

describe("when a Xen domain arrives with its xl configuration", () => {
  it("an arriving domain gets the configuration with which this host would start it", () => {
    const { kernel: _kernel, ...settings } = parseXenConfig(SPEC.config);
    const atStart = xlConfig(SPEC, settings, HOST).split("\n");
    expect(own(CONFIG)).toEqual(expect.arrayContaining(atStart.filter((line) => !/^(vif|extra)/.test(line))));
    expect(own(CONFIG)).toContain('kernel = "/kernels/vmlinuz"');
    expect(own(CONFIG)).toContain(`vif = [ "mac=${MAC}, bridge=br7, devid=0" ]`);
  });

  it("an arriving domain gets the UUID in its settings, also if it has run under its id", () => {
    const kept = "c7a5fdb0-cdaf-9455-926a-d65c16db1809";
    const spec = { ...SPEC, config: JSON.stringify({ ...JSON.parse(SPEC.config), uuid: kept }) };
    for (const uuid of [ID, kept])
      expect(own({ ...CONFIG, c_info: { name: "web", uuid } }, spec)).toContain(`uuid = "${kept}"`);
  });

  it("an arriving domain's configuration has no path, script or argument that the peer wrote", () => {
    const bad = {
      iomem: [{ start: 0, number: 666 }],
      ioports: [{ first: 666, number: 1 }],
      irqs: [666],
      kernel: "/evil",
      ramdisk: "/evil",
      cmdline: "evil",
      device_tree: "/evil",
      bootloader: "/evil",
      bootloader_args: ["evil"],
      device_model: "/evil",
      extra: ["-evil"],
      extra_hvm: ["-evil"],
      stubdomain_kernel: "/evil",
      blkdev_start: "evil",
      exec_ssid_label: "evil",
      "type.hvm": {
        serial: "file:/evil",
        serial_list: ["file:/evil"],
        firmware: "/evil",
        vnc: { listen: "evil" },
      },
      "type.pv": { kernel: "/evil" },
      "type.pvh": { pvshim_path: "/evil" },
    };
    const { c_info } = CONFIG;
    const received = {
      ...withMachine(bad),
      c_info: { ...c_info, pool_name: "evil", xsdata: { evil: "evil" } },
      disks: [{ ...DISK, script: "/evil", backend_domname: "evil", format: "qcow2", vdev: "evil" }],
      nics: [{ ...NIC, script: "/evil", ifname: "evil", bridge: "evil", gatewaydev: "evil" }],
      on_crash: "evil",
    };
    expect(own(received)).toEqual(own(CONFIG));
    expect(own(received).join()).not.toMatch(/evil|666/);
  });

  it("an arriving domain's configuration has nothing of a field that the peer wrote twice", () => {
    const text = JSON.stringify(CONFIG).replace(
      '"b_info":{',
      '"b_info":{"device_model":"/evil"},"b_info":{"extra":["-evil"],',
    );
    expect(own(text)).toEqual(own(CONFIG));
  });

  it("an arriving domain keeps what was changed with xl while it ran", () => {
    const changed = withMachine({
      avail_vcpus: [0],
      target_memkb: 65_000,
      max_grant_frames: 128,
      max_maptrack_frames: 2048,
      max_grant_version: 1,
      sched_params: { sched: "credit2", weight: 512, cap: 50 },
      arch_x86: { msr_relaxed: "True" },
    });
    expect(own(changed)).toEqual(
      expect.arrayContaining([
        ...["vcpus = 1", "maxvcpus = 2", "memory = 64", "maxmem = 96", "max_grant_frames = 128"],
        ...["max_maptrack_frames = 2048", "max_grant_version = 1", "cpu_weight = 512", "cap = 50"],
        "msr_relaxed = 1",
      ]),
    );
  });

  it("an arriving domain keeps the video memory that libxl chose, on which its QEMU's state depends", () => {
    const spec = { ...SPEC, config: JSON.stringify({ type: "hvm", options: { videoram: 8 } }) };
    expect(own({ ...withMachine({ video_memkb: 16_384 }), nics: [] }, spec)).toContain("videoram = 16");
  });

  it("an arriving domain's memory can grow as far as its settings allow", () => {
    const settings = { kernel: "vmlinuz", options: { maxmem: 256 } };
    const spec = { ...SPEC, config: JSON.stringify(settings) };
    const grown = { max_memkb: 256 << 10, target_memkb: 128 << 10 };
    expect(own({ ...withMachine(grown), nics: [] }, spec)).toEqual(
      expect.arrayContaining(["memory = 128", "maxmem = 256"]),
    );
  });

  it("an arriving domain keeps its CD-ROM drives, with the images that this host has", () => {
    const cdroms = [{ vdev: "hdc", image: "a.iso" }];
    const spec = { ...SPEC, config: JSON.stringify({ type: "hvm", cdroms }) };
    const drive = { vdev: "hdc", is_cdrom: 1, removable: 1, pdev_path: "/etc/shadow", format: "raw" };
    expect(own({ ...CONFIG, disks: [DISK, drive], nics: [] }, spec).join()).toContain(
      '"vdev=hdc, devtype=cdrom, access=ro, target="',
    );
    const { pdev_path: _path, ...empty } = drive;
    for (const disks of [[DISK, empty], [DISK]]) own({ ...CONFIG, disks, nics: [] }, spec);
    expect(() => own({ ...CONFIG, disks: [DISK, { ...drive, vdev: "hdd" }], nics: [] }, spec)).toThrow(
      /the disk \/etc\/shadow, which is not part of the migration/,
    );
  });

  it.each(["kernelFolder", "layerFolder"] as const)(
    "an arriving domain keeps a CD that its source has as a layer, and this host in its %s",
    (place) => {
      const root = mkdtempSync(join(tmpdir(), "sojourn-cd-"));
      onTestFinished(() => rmSync(root, { recursive: true }));
      const host = { ...HOST, kernelFolder: join(root, "kernels"), layerFolder: join(root, "layers") };
      const layer = { file: "a.iso", sha256: "a".repeat(64), sizeBytes: 2, format: "raw" } as const;
      const path = join(host[place], place === "kernelFolder" ? layer.file : layerName(layer));
      mkdirSync(host[place]);
      writeFileSync(path, "CD");
      const settings = { type: "hvm", cdroms: [{ vdev: "hdc", image: layer.file }], layers: [layer] };
      const spec = { ...SPEC, config: JSON.stringify(settings) };
      const drive = { vdev: "hdc", is_cdrom: 1, pdev_path: `/theirs/layers/${layerName(layer)}` };
      const received = JSON.stringify({ ...CONFIG, disks: [DISK, drive], nics: [] });
      expect(ownConfig(received, { spec, host, mayJoin: () => false })).toContain(
        `"vdev=hdc, devtype=cdrom, access=ro, target=${path}"`,
      );
    },
  );

  it("an arriving domain has a screen only if its settings have one", () => {
    const screen = { ...CONFIG, vfbs: [{ devid: 0, vnc: { listen: "0.0.0.0" } }], vkbs: [{ devid: 0 }] };
    const spec = { ...SPEC, config: JSON.stringify({ options: { vnc: 1 } }) };
    expect(own({ ...screen, nics: [] }, spec)).toContain(
      'vfb = [ "vnclisten=127.0.0.1, vncunused=1, vnc=1" ]',
    );
    expect(() => own(screen)).toThrow(/a graphical console, which its settings lack/);
  });

  it("an arriving domain keeps a network card that was attached by hand, with its number", () => {
    const nic = { devid: 3, mac: OTHER_MAC, bridge: "br8", script: "/evil" };
    expect(own({ ...CONFIG, nics: [nic] })).toContain(
      `vif = [ "mac=${OTHER_MAC}, bridge=br8, type=vif, devid=3" ]`,
    );
  });

  it.each([
    ["no JSON", "{"],
    ["another VM", { ...CONFIG, c_info: { ...CONFIG.c_info, uuid: ID.replace("0b", "1b") } }],
    ["another name", { ...CONFIG, c_info: { ...CONFIG.c_info, name: "Domain-0" } }],
    ["a disk that does not move", { ...CONFIG, disks: [DISK, { ...DISK, pdev_path: "/dev/sda" }] }],
    ["a device of the host", { ...CONFIG, pcidevs: [{ domain: 0, bus: 3 }] }],
    ["more memory than it announced", withMachine({ max_memkb: 1 << 20 })],
    ["a card on a bridge that is not allowed", { ...CONFIG, nics: [{ mac: OTHER_MAC, bridge: "br9" }] }],
    [
      "a bridge's name that contains a script",
      { ...CONFIG, nics: [{ ...NIC, bridge: 'br0", script=/evil' }] },
    ],
    ["a vCPU that is no number", withMachine({ avail_vcpus: ["0"] })],
    ["a limit that is no number", withMachine({ max_grant_frames: "1\nkernel" })],
  ])("an arriving domain's configuration is refused with %s", (_what, config) => {
    expect(() => own(config)).toThrow(/HYPERVISOR_BAD_STREAM/);
  });
});

describe("when an arriving guest has settings of a newer Xen", () => {
  const attached = { ...CONFIG, nics: [NIC, { devid: 1, mac: OTHER_MAC, bridge: "br8", vlan: "20" }] };

  it("a card keeps its VLAN or is refused, and is left to Xen's own script", () => {
    const scriptsFolder = mkdtempSync(join(tmpdir(), "sojourn-scripts-"));
    onTestFinished(() => rmSync(scriptsFolder, { recursive: true }));
    const deps = {
      spec: SPEC,
      host: { ...HOST, vifScript: "vif-sojourn" },
      mayJoin: () => true,
      scriptsFolder,
    };
    expect(() => ownConfig(JSON.stringify(attached), deps)).toThrow("ignore vlan=20");
    writeFileSync(join(scriptsFolder, "vif-bridge"), 'bridge vlan add dev "$dev" vid "$vlan"\n');
    expect(ownConfig(JSON.stringify(attached), deps)).toContain(
      `"script=vif-sojourn, mac=${MAC}, bridge=br7, devid=0", "mac=${OTHER_MAC}, bridge=br8, type=vif, vlan=20, devid=1"`,
    );
  });

  it("an allowed bridge does not allow its VLANs", () => {
    expect(() => own(attached)).toThrow("networksAllowed");
  });

  it("the guest keeps the routing of its interrupts", () => {
    expect(own(withMachine({ "type.hvm": { pirq: "False" } }))).toContain("hvm_pirq = 0");
  });
});
