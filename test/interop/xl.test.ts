/**
 * Tests the configurations that Sojourn writes for Xen with the real `xl`: does it understand them, and is a domain
 * that was taken over from one of xl's files still the same? xl comes from the packages that `npm run testnet -- xen` has
 * unpacked; reading a configuration does not need Xen.
 */

import { execFileSync, type SpawnSyncReturns, spawnSync } from "node:child_process";
import { existsSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { gunzipSync } from "node:zlib";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import type { DomainSpec } from "../../node/hypervisors/hypervisor.ts";
import { blockScriptEntry } from "../../node/hypervisors/xen/block-script.ts";
import { parseXenConfig, type XenConfig, type XenHostOptions } from "../../node/hypervisors/xen/config.ts";
import type { XenOptions } from "../../node/hypervisors/xen/options.ts";
import { commonFeatures } from "../../node/hypervisors/xen/processor-features.ts";
import { ownConfig } from "../../node/hypervisors/xen/received-config.ts";
import { isTooNew } from "../../node/hypervisors/xen/xen-versions.ts";
import { xlConfig } from "../../node/hypervisors/xen/xl-config.ts";
import { BANNER } from "../../node/hypervisors/xen/xl-handshake.ts";
import { importXl } from "../../node/hypervisors/xen/xl-import.ts";
import { xlStreamHead } from "../../node/hypervisors/xen/xl-stream.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { mayMount } from "../privileges.ts";

/** `XEN_ROOT` names the unpacked packages of another release. */
const ROOT =
  process.env.XEN_ROOT ?? join(import.meta.dirname, "..", "..", ".cache", "xen", "packages", "root");
const LIBRARIES = join(ROOT, "usr", "lib");
const version = existsSync(LIBRARIES)
  ? readdirSync(LIBRARIES).find((name) => /^xen-\d/.test(name))
  : undefined;
const xen = version?.replace("xen-", "");
const canRun = version !== undefined && isInstalled("gcc");

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const VIF = "mac=00:16:3e:0a:0b:0c, bridge=br0";

/** A value for each option, as it would stand in a file. */
const OPTIONS: Record<keyof typeof XenOptions.shape, string | number | string[]> = {
  pvshim: 1,
  maxvcpus: 4,
  cpu_weight: 512,
  cap: 50,
  shadow_memory: 16,
  rtc_timeoffset: 3600,
  localtime: 1,
  timer_mode: "no_missed_ticks_pending",
  acpi: 1,
  apic: 1,
  pae: 1,
  nx: 1,
  hap: 1,
  hpet: 1,
  nestedhvm: 0,
  viridian: 1,
  xen_platform_pci: 1,
  bios: "seabios",
  firmware: "uefi",
  boot: "cd",
  device_model_version: "qemu-xen",
  serial: "pty",
  vga: "stdvga",
  stdvga: 1,
  videoram: 16,
  nographic: 1,
  sdl: 0,
  spice: 0,
  vnc: 1,
  vncunused: 1,
  vnclisten: "127.0.0.1",
  vncpasswd: "secret",
  keymap: "de",
  usb: 1,
  usbversion: 2,
  usbdevice: "tablet",
  soundhw: "",
  hdtype: "ahci",
  vncdisplay: 5,
  maxmem: 1024,
  cpus: "1-2",
  cpus_soft: "all,^3",
  cpuid: "host,avx=0",
  max_event_channels: 2000,
  max_grant_frames: 128,
  max_maptrack_frames: 2048,
  acpi_s3: 0,
  acpi_s4: 0,
  vpt_align: 0,
  on_reboot: "destroy",
  on_crash: "restart",
  on_watchdog: "restart",
  ms_vm_genid: "generate",
  vendor_device: "xenserver",
  mmio_hole: 3072,
  hvm_pirq: 1,
  smbios: ["system_manufacturer=Müller, Inc.", "oem=a=b"],
  bootloader_restrict: 1,
};
const OPTIONS_HERE = Object.entries(OPTIONS).filter(
  ([key]) => !isTooNew(key, xen) && !(key === "hvm_pirq" && xen === "4.17"),
);

/** The folder with complete configurations, as people use them. */
const FILES_IN_USE = join(import.meta.dirname, "..", "node", "hypervisors", "xen", "xl-files");

const FILES: Record<string, string> = {
  "PV with a kernel": `kernel = "/boot/vmlinuz"\nroot = "/dev/xvda1"\nextra = "ro quiet"`,
  "PV with pygrub": `bootloader = "/usr/bin/pygrub"\nextra = "quiet"\nvif = [ '${VIF}, rate=10Mb/s, vifname=web0' ]`,
  "PVH with a command line": `type = "pvh"\nkernel = "/boot/vmlinuz"\ncmdline = "root=/dev/xvda ro"\nmaxvcpus = 4`,
  "PVH with quotes in its command line": `type = "pvh"\nkernel = "/boot/vmlinuz"\nextra = 'ro init="/sbin/init" a=b\\\\c'`,
  "HVM as it was written for long": [
    ...["builder = 'hvm'", "maxmem = 512", "boot = 'c'", "acpi = 1", "apic = 1", "pae = 1", "localtime = 1"],
    ...["vnc = 1", "vnclisten = '127.0.0.1'", "serial = 'pty'", "usbdevice = 'tablet'", "viridian = 1"],
    `vif = [ 'type=ioemu, model=e1000, ${VIF}' ]`,
  ].join("\n"),
  "HVM with a VLAN and two USB devices": `type = "hvm"\nusbdevice = [ "tablet", "keyboard" ]\nvif = [ "${VIF}, vlan=10p/20, untrusted, devid=3" ]`,
  "numbers in quotes": `type = "pvh"\nkernel = "/boot/vmlinuz"\nextra = "ro"\ncpu_weight = "300"`,
};

describe.skipIf(!canRun)("the program xl, without Xen", () => {
  let folder: string;
  beforeAll(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-xl-"));
    writeFileSync(join(folder, "vmlinuz"), "");
    const source = join(import.meta.dirname, "xl-without-xen.c");
    for (const [name, ...options] of [["no-xen.so"], ["no-xenstore.so", "-DWITHOUT_XENSTORE"]])
      execFileSync("gcc", ["-shared", "-fPIC", ...options, "-o", join(folder, name!), source]);
  });
  afterAll(() => rmSync(folder, { recursive: true }));

  /**
   * Lets xl read a configuration, and returns it as xl understands it. xl sends the same text ahead of a domain's
   * memory when it migrates.
   */
  function read(text: string): string {
    const path = join(folder, "xl.cfg");
    writeFileSync(path, text);
    const { status, stdout, stderr } = xl(["create", "-n", path]);
    expect({ status, stderr: status === 0 ? "" : stderr }).toEqual({ status: 0, stderr: "" });
    return stdout;
  }

  function xl(args: readonly string[], input?: Uint8Array): SpawnSyncReturns<string> {
    const libraries = [join(LIBRARIES, "x86_64-linux-gnu"), join(LIBRARIES, version!, "lib")].join(":");
    const env = { LD_LIBRARY_PATH: libraries, LD_PRELOAD: join(folder, "no-xenstore.so") };
    // The packages of a newer release bring their own C library, which needs its own loader.
    const loader = [join(LIBRARIES, "x86_64-linux-gnu", "ld-linux-x86-64.so.2")].filter(existsSync);
    const [program, ...words] = [...loader, join(LIBRARIES, version!, "bin", "xl"), ...args];
    return spawnSync(program!, words, {
      env,
      encoding: "utf8",
      ...(input && { input }),
    });
  }

  function host(): XenHostOptions {
    return { xl: "xl", kernelFolder: folder, configFolder: folder };
  }

  function write(spec: DomainSpec): string {
    return xlConfig(spec, parseXenConfig(spec.config), host());
  }

  /** Returns the configuration as xl understands it on the host to which the domain migrates. */
  function readThere(text: string, spec: DomainSpec): string {
    return read(ownConfig(text, { spec, host: host(), mayJoin: () => false }));
  }

  function specOf(config: Partial<XenConfig> | object): DomainSpec {
    const vbds = [{ name: "root", sizeBytes: 1 << 20, socketPath: "", exportName: "" }];
    return { id: ID, name: "web", memoryBytes: 512 << 20, config: JSON.stringify(config), vbds };
  }

  /** Gives one of Sojourn's disks to a domain by hand, with `xl block-attach`. Returns what xl prints. */
  function attach(place: "away" | "here" | "used" | "left"): string {
    const script = join(folder, "block-sojourn");
    writeFileSync(script, blockScriptEntry().text);
    const program = join(import.meta.dirname, "xl-block-attach.sh");
    const parameters = [ROOT, join(folder, "no-xen.so"), script, `${ID}/root`, place];
    return spawnSync("unshare", ["-m", program, ...parameters], { encoding: "utf8" }).stdout;
  }

  it.skipIf(!mayMount())("xl block-attach prints why a vbd is refused, and what to do instead", () => {
    expect(attach("away")).toMatch(
      new RegExp(
        `script: block-sojourn: Sojourn does not run this domain on this host.*'sojourn migrate ${ID} HOST'`,
      ),
    );
    expect(attach("used")).toMatch(
      new RegExp(
        `script: block-sojourn: ${ID}/root is in use by domain 5 of this host.*'sojourn stop ${ID}'`,
      ),
    );
    expect(attach("here")).toBe("device: 7:3\n");
    expect(attach("left")).toBe("device: 7:3\n");
  });

  it.each([
    ["pvh", { kernel: "vmlinuz" }],
    ["pv", { bootloader: "pygrub" }],
    ["hvm", {}],
    ["pvh", { kernel: "vmlinuz", backend: "qdisk" }],
    ["pv", { bootloader: "pygrub", backend: "qdisk" }],
  ])("xl reads the configuration of a %s domain, and reads the same one after a migration", (type, more) => {
    const spec = specOf({ type, ...more, vifs: [{ mac: "00:16:3e:0a:0b:0c" }] });
    const text = read(write(spec));
    expect(JSON.parse(text)).toMatchObject({ c_info: { type, uuid: ID } });
    expect(readThere(text, spec)).toBe(text);
  });

  it("xl accepts the configuration that Sojourn puts ahead of a domain's memory", () => {
    const spec = specOf({ type: "hvm", vifs: [{ mac: "00:16:3e:0a:0b:0c" }] });
    const machine = JSON.parse(read(write(spec))) as { b_info: object; nics: object[] };
    Object.assign(machine.b_info, { video_memkb: 16_384, arch_x86: { msr_relaxed: "False" } });
    Object.assign(machine.nics[0]!, { devid: 2 });
    const config = ownConfig(JSON.stringify(machine), { spec, host: host(), mayJoin: () => false });
    const { stdout, stderr } = xl(["migrate-receive", "-d"], xlStreamHead(config));
    expect(stdout).toBe(BANNER);
    const [said = ""] = /^\{$.*?^\}$/ms.exec(stderr) ?? [];
    expect(JSON.parse(said)).toMatchObject({
      c_info: { name: "web--incoming", uuid: ID },
      b_info: { video_memkb: 16_384, arch_x86: { msr_relaxed: "False" } },
      nics: [{ devid: 2 }],
    });
  });

  /** Returns the lines of one of xl's manual pages, without the lists inside its entries. */
  function manual(name: string): string[] {
    const text = gunzipSync(readFileSync(join(ROOT, "usr/share/man/man5", `${name}.5.gz`))).toString();
    let depth = 0;
    return text.split("\n").filter((line) => {
      depth += Number(line.startsWith(".RS")) - Number(line.startsWith(".RE"));
      return depth === 0;
    });
  }

  it("the import knows every setting and every field of a card in xl's manual", () => {
    const settings = manual("xl.cfg").flatMap((line) => /^\.IX Item "(\w+) ?=/.exec(line)?.[1] ?? []);
    const fields = manual("xl-network-configuration").flatMap(
      (line) => /^\.SS "?(\w+)/.exec(line)?.[1] ?? [],
    );
    expect([...settings, ...fields]).toEqual(expect.arrayContaining(["vcpus", "usbdevice", "mtu"]));
    for (const line of [
      ...settings.map((key) => `${key} = 1`),
      ...fields.map((key) => `vif = [ "${key}=1" ]`),
    ])
      expect(() => importXl(line), line).not.toThrow("Sojourn does not know");
    for (const key of [...settings, ...fields]) expect(isTooNew(key, xen), key).toBe(false);
  });

  it.each(OPTIONS_HERE)("xl keeps the setting %s = %j through a migration", (key, value) => {
    const domain = key === "pvshim" ? { type: "pvh", kernel: "vmlinuz" } : { type: "hvm" };
    const spec = specOf({ ...domain, options: { [key]: value } });
    const text = read(write(spec));
    expect(text).not.toBe(read(write(specOf(domain))));
    // An arriving guest keeps the generation ID in its memory only if xl has none for it.
    expect(readThere(text, spec)).toBe(key === "ms_vm_genid" ? read(write(specOf(domain))) : text);
  });

  it("a PVH guest's screen keeps its password, which cannot bring in further settings", () => {
    const withComma = specOf({ type: "pvh", options: { vnc: 1, vncpasswd: "a,vnclisten=0.0.0.0" } });
    expect(() => write(withComma)).toThrow("may have a comma");
    const passwd = ' a"\\=b ';
    const spec = specOf({
      type: "pvh",
      kernel: "vmlinuz",
      options: { vnc: 1, vncpasswd: passwd, keymap: "de" },
    });
    const text = read(write(spec));
    expect(JSON.parse(text).vfbs).toMatchObject([
      { vnc: { listen: "127.0.0.1", passwd, findunused: "True" }, keymap: "de" },
    ]);
    expect(readThere(text, spec)).toBe(text);
  });

  it("xl reads the setting of `set --cpu-common`", () => {
    const host = (ebx: string) => ({ "00000000:eax": "0000000d", "00000007:ebx": ebx });
    const { cpuid } = commonFeatures([host("00000401"), host("00000001")]);
    expect(read(write(specOf({ type: "hvm", options: { cpuid } })))).toMatch(
      /"leaf": 7,\s+"subleaf": 0,\s+"ebx": "x{21}0x{10}"/,
    );
  });

  it.each(readdirSync(FILES_IN_USE))("xl finds the same domain in the imported file %s", (name) => {
    const original = readFileSync(join(FILES_IN_USE, name), "utf8");
    const { vbds, config, ...domain } = importXl(original, { xen });
    for (const kernel of [config.kernel, config.initrd]) if (kernel) writeFileSync(join(folder, kernel), "");
    const spec = {
      ...specOf(config),
      ...domain,
      vbds: vbds.map((vbd) => ({ ...specOf({}).vbds[0]!, ...vbd })),
    };
    expect(asTakenOver(read(write(spec)))).toEqual(asTakenOver(read(original)));
  });

  it.each(Object.entries(FILES))("an imported domain is unchanged for xl: %s", (_what, lines) => {
    const common =
      'name = "web"\nmemory = 512\nvcpus = 2\ndisk = [ "phy:/dev/vg/web,xvda,w" ]\non_crash = "preserve"';
    const original = `${common}\n${lines}\n`;
    const { name, memoryBytes, vbds, config } = importXl(original, { xen });
    const spec = {
      ...specOf(config),
      name,
      memoryBytes,
      vbds: specOf({}).vbds.map((vbd) => ({ ...vbd, ...vbds[0] })),
    };
    expect(withoutPlaces(read(write(spec)))).toEqual(withoutPlaces(read(original)));
  });
});

type Machine = {
  c_info: { type: string };
  b_info: Record<string, unknown>;
  disks: Record<"vdev" | "backend" | "is_cdrom" | "readwrite" | "discard_enable", string | undefined>[];
  nics?: { mac?: string; bridge?: string; script?: string }[];
  vfbs?: { keymap?: string }[];
  on_crash?: string;
  on_reboot?: string;
  on_watchdog?: string;
};

/**
 * Returns the parts of a domain's configuration that must be the same before and after Sojourn has taken the domain
 * over. `text` is the configuration as xl understands it. These parts are left out or made equal, because Sojourn
 * changes them on purpose and tells the user:
 *
 * - A crashed domain is kept.
 * - A screen can be reached only from its own host.
 * - Network cards keep their address.
 * - CD-ROM drives have other images or none.
 * - If a domain has qdisks, the daemon does what the configuration demands at the domain's end.
 *
 * A setting that has xl's default counts as if it were written in the file.
 */
function asTakenOver(text: string): unknown {
  const { c_info, b_info, disks, nics = [], vfbs = [], ...ends } = JSON.parse(text) as Machine;
  const isHvm = c_info.type === "hvm";
  const hasQdisks = !isHvm && disks.some(({ backend }) => backend === "qdisk");
  const { on_crash = "destroy", on_reboot, on_watchdog } = ends;
  const defaults = { cmdline: "", max_vcpus: 1, avail_vcpus: [0] };
  return {
    type: c_info.type,
    machine: JSON.parse(JSON.stringify({ ...defaults, ...b_info, extra: "" }), (key, value) => {
      if (["kernel", "ramdisk", "bootloader"].includes(key)) return basename(value);
      if (["sdl", "ms_vm_genid"].includes(key)) return "";
      if (["vnc", "spice"].includes(key)) return value.enable ?? "";
      // Treat a single device in the same way as a list with one device.
      return value?.serial_list || value?.usbdevice_list
        ? {
            ...value,
            serial: value.serial ?? value.serial_list?.[0],
            serial_list: undefined,
            usbdevice: value.usbdevice ?? value.usbdevice_list?.[0],
            usbdevice_list: undefined,
          }
        : value;
    }),
    disks: disks
      .filter((disk) => isHvm || !disk.is_cdrom)
      .map(({ vdev, is_cdrom, readwrite, discard_enable: discard }) =>
        [vdev, is_cdrom, readwrite, discard === "False"].join(),
      )
      .sort(),
    nics: nics.map(({ mac: _mac, bridge = "xenbr0", script = "vif-bridge", ...nic }) => {
      return { ...nic, bridge, script: basename(script) };
    }),
    screens: vfbs.map(({ keymap }) => keymap),
    ends: hasQdisks ? [] : [on_reboot, on_watchdog, /restart/.test(on_crash)],
  };
}

/** Removes the fields that Sojourn has to change: the paths of the disks and of the kernel, and the domain's id. */
function withoutPlaces(text: string): unknown {
  const { c_info, b_info, disks, ...rest } = JSON.parse(text) as Record<string, Record<string, unknown>> & {
    disks: { vdev: string; format: string; readwrite: number }[];
  };
  return {
    ...rest,
    c_info: { ...c_info, uuid: "" },
    b_info: { ...b_info, kernel: "", bootloader: b_info!.bootloader !== undefined },
    disks: disks.map(({ vdev, format, readwrite }) => ({ vdev, format, readwrite })),
  };
}
