import { describe, expect, it } from "vitest";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { importXl, XlImportError } from "../../../../node/hypervisors/xen/xl-import.ts";

const WEB = `name = "web"
type = "pvh"
memory = 512
vcpus = 2
kernel = "/etc/xen/kernels/vmlinuz-6.1"
ramdisk = '/etc/xen/kernels/initrd.img-6.1'
root = "/dev/xvda1 ro"
extra = "console=hvc0"
disk = [ '/dev/vg0/web,raw,xvda1,rw', 'phy:/dev/vg0/swap,xvda2,w' ]
vif = [ 'mac=00:16:3E:12:34:56, bridge=br0, script=vif-bridge' ]
on_crash = 'restart'
`;

function problemsOf(text: string): string[] {
  try {
    importXl(text);
  } catch (error) {
    if (!(error instanceof XlImportError)) throw error;
    for (const { remedy } of error.problems) expect(remedy).not.toBe("");
    return error.problems.map(({ line, reason }) => `${line}: ${reason}`);
  }
  return [];
}

/** Returns the disk that a line of a configuration describes, or the reason why the line is refused. */
function diskOf(disk: string): string {
  const text = `${WEB.replace(/^disk = .*/m, `disk = [ ${JSON.stringify(disk)} ]`)}`;
  const problems = problemsOf(text);
  if (problems.length > 0) return `refused ${problems.join(" ")}`;
  const { vbds } = importXl(text);
  return vbds.map(({ name, path }) => `${name}=${path}`).join();
}

describe("when an xl configuration is imported", () => {
  it("an imported domain keeps its name, memory, processors, kernel, command line, disks and network", () => {
    const { name, memoryBytes, vbds, config } = importXl(WEB);
    expect({ name, memoryBytes, vbds }).toEqual({
      name: "web",
      memoryBytes: 512 << 20,
      vbds: [
        { name: "xvda1", path: "/dev/vg0/web" },
        { name: "xvda2", path: "/dev/vg0/swap" },
      ],
    });
    // Check the result with the same code that a host uses when it starts the domain.
    expect(parseXenConfig(JSON.stringify(config))).toMatchObject({
      type: "pvh",
      cpus: 2,
      kernel: "vmlinuz-6.1",
      initrd: "initrd.img-6.1",
      append: "root=/dev/xvda1 ro console=hvc0",
      vdevs: ["xvda1", "xvda2"],
      vifs: [{ mac: "00:16:3e:12:34:56", bridge: "br0" }],
    });
  });

  it.each([
    [`'ro init="/sbin/init" a=b'`, 'ro init="/sbin/init" a=b'],
    [`"ro name='two words'"`, "ro name='two words'"],
  ])("an imported domain keeps the quotes in its command line %s", (extra, words) => {
    const text = WEB.replace(/^extra = .*/m, `extra = ${extra}`);
    const config = parseXenConfig(JSON.stringify(importXl(text).config));
    expect(config.append).toBe(`root=/dev/xvda1 ro ${words}`);
  });

  it("the import says what changes: the place of kernels, and a MAC address that xl made up", () => {
    const { notes, config } = importXl(
      `${WEB.replace("mac=00:16:3E:12:34:56, ", "")}uuid = "3F2A0000-0000-4000-8000-000000000000"`,
    );
    expect(notes.join("\n")).toMatch(/vmlinuz-6.1 is taken from the host's folder of kernels/);
    expect(config.uuid).toBe("3f2a0000-0000-4000-8000-000000000000");
    expect(notes.join("\n")).toContain(`keeps ${config.vifs![0]!.mac} from now on`);
    expect(config.vifs![0]!.mac).toMatch(/^00:16:3e:[0-7]/);
  });

  it("the import has the same defaults as xl: a PV domain, and a boot loader in place of a kernel", () => {
    const text = 'name="a"\nmemory="256"\nbootloader="/usr/bin/pygrub"\ndisk=["/srv/a.img,,xvda"]\n';
    expect(importXl(text).config).toMatchObject({ type: "pv", bootloader: "pygrub", vdevs: ["xvda"] });
    expect(importXl(`${text}builder = "hvm"`).config.type).toBe("hvm");
  });

  it.each([
    [
      "keeps the kind of disk `qdisk` if all disks have it",
      "/srv/a.img,raw,xvda,rw,backendtype=qdisk",
      "",
      "qdisk",
    ],
    [
      "lets the kernel serve all disks if only some are qdisks",
      "vdev=xvda,backendtype=qdisk,target=/srv/a.img",
      "/srv/b.img,,xvdb",
      "phy",
    ],
  ])("the import of an xl configuration %s", (_what, first, second, backend) => {
    const disks = [first, second].filter((disk) => disk !== "").map((disk) => `'${disk}'`);
    const { config, notes } = importXl(WEB.replace(/^disk = .*/m, `disk = [ ${disks.join(", ")} ]`));
    expect(parseXenConfig(JSON.stringify(config)).backend).toBe(backend);
    expect(notes.some((note) => note.startsWith("xvda: served by the kernel"))).toBe(backend === "phy");
  });

  it("the import lets the kernel serve the qdisks of an HVM domain", () => {
    const disk = "disk = [ 'vdev=xvda,backendtype=qdisk,target=/srv/a.img' ]";
    const { config } = importXl(WEB.replace(/^disk = .*/m, disk).replace('"pvh"', '"hvm"'));
    expect(parseXenConfig(JSON.stringify(config)).backend).toBe("phy");
  });

  it("the import keeps what xl does after a crash or a reboot", () => {
    const { options } = importXl(WEB).config;
    expect(options).toEqual({ on_crash: "restart" });
    const { config, notes } = importXl(`${WEB}on_crash = "coredump-restart"\non_reboot = "destroy"`);
    expect(config.options).toEqual({ on_crash: "restart", on_reboot: "destroy" });
    expect(notes.join()).toContain('on_crash = "restart" takes the place of "coredump-restart"');
  });

  it("the import leaves out settings that xl does not read, and says so", () => {
    const { config, notes } = importXl(`${WEB}dhcp = 'dhcp'\nconstructor = 1\n__proto__ = 1\nowner = "me"`, {
      xen: "4.17",
    });
    expect(config).toEqual(importXl(WEB).config);
    expect(notes.join("\n")).toContain("xl does not read them: dhcp, constructor, __proto__, owner");
  });

  it.each([undefined, "4.21"])("the import refuses what it does not know if the host's Xen is %s", (xen) => {
    expect(() => importXl(`${WEB}novelty = 0`, { xen })).toThrow("does not know this setting");
    expect(() => importXl(`${WEB}vif = [ "novelty=1" ]`, { xen })).toThrow("does not know the field novelty");
    expect(importXl(`${WEB}dhcp = "dhcp"`, { xen }).notes.join()).toContain("xl does not read them: dhcp");
  });

  it("the import keeps a VLAN and firmware texts, unless this host's xl has ignored them", () => {
    const text = `${WEB}smbios = [ "oem=a" ]\nvif = [ "vlan=10p/20, untrusted, devid=2" ]`;
    expect(importXl(text, { xen: "4.20" }).config).toMatchObject({
      options: { smbios: ["oem=a"] },
      vifs: [{ vlan: "10p/20", untrusted: true, devid: 2 }],
    });
    const { config, notes } = importXl(text, { xen: "4.17" });
    expect(JSON.stringify(config)).not.toMatch(/vlan|smbios/);
    expect(notes.join()).toMatch(/without effect.*: vlan.*does not read them: smbios/);
  });

  it("the import keeps the size up to which the memory can grow", () => {
    expect(importXl(`${WEB}maxmem = 1024`)).toMatchObject({
      memoryBytes: 512 << 20,
      config: { options: { maxmem: 1024 } },
    });
    expect(importXl(`${WEB}maxmem = 512`).config.options).not.toHaveProperty("maxmem");
  });

  it("the import keeps pinned processors, IP addresses, an Open vSwitch and the size of packets", () => {
    const vif = "vif = [ 'ip=192.0.2.1 2001:db8::1,bridge=ovs0.7:8,script=vif-openvswitch,mtu=9000' ]";
    const { config } = importXl(`${WEB}${vif}\ncpus = 2\ncpus_soft = ["0-1", "all,^0"]`);
    expect(parseXenConfig(JSON.stringify(config))).toMatchObject({
      options: { cpus: "2", cpus_soft: ["0-1", "all,^0"] },
      vifs: [{ ip: "192.0.2.1 2001:db8::1", bridge: "ovs0.7:8", script: "vif-openvswitch", mtu: 9000 }],
    });
  });

  it("the import takes the default bridge and network script from xl.conf", () => {
    const text = WEB.replace("bridge=br0, script=vif-bridge", "");
    const bridgeOf = (defaults: object) => importXl(text, { defaults }).config.vifs![0];
    expect(bridgeOf({})).toMatchObject({ bridge: "xenbr0" });
    expect(bridgeOf({ bridge: "lan", script: "vif-openvswitch" })).toMatchObject({
      bridge: "lan",
      script: "vif-openvswitch",
    });
    expect(() => importXl(text, { defaults: { script: "vif-route" } })).toThrow(
      /network script vif-route, which is vif\.default\.script in \/etc\/xen\/xl\.conf/,
    );
    expect(() => importXl(text, { defaults: { backend: "net" } })).toThrow(/vif\.default\.backend in/);
  });

  it("the import lets a screen listen on the host itself only, and keeps its password", () => {
    const screen = "vfb = [ 'type=vnc,vnclisten=0.0.0.0,vncpasswd=secret=1 ,vncdisplay=2,keymap=de' ]";
    const { config, notes } = importXl(`${WEB}${screen}`);
    expect(config.options).toMatchObject({ vnc: 1, vnclisten: "127.0.0.1", vncdisplay: 2, keymap: "de" });
    expect(config.options?.vncpasswd).toBe("secret=1 ");
    expect(notes.join()).not.toContain("secret");
    expect(notes.join()).toContain("listens on 127.0.0.1 and not on 0.0.0.0");
    expect(importXl(`${WEB}vncpasswd = ""`).config.options?.vncpasswd).toBeUndefined();
  });

  it.each([
    "vncpasswd = 4711",
    "vncpasswd = [ '4711' ]",
    "vncpasswd = '4711\\n'",
    "vfb = 'vncpasswd=4711'",
    "vfb = [ [ 'vncpasswd=4711' ] ]",
  ])("the import refuses %s without quoting the password", (line) => {
    expect(() => importXl(`${WEB}${line}`)).toThrow(/^line \d+: (?:vncpasswd|vfb) \D+$/);
  });

  it("the import keeps the CD-ROM drives of an HVM domain, with images from the folder of kernels", () => {
    const disks = "disk += [ 'file:/srv/iso/tools.iso,hdc:cdrom,r', ',,hdd:cdrom' , '/dev/sr0,,hdb,cdrom' ]";
    const { config, vbds, notes } = importXl(`${WEB.replace('"pvh"', '"hvm"')}${disks}`);
    expect(vbds.map(({ name }) => name)).toEqual(["xvda1", "xvda2"]);
    expect(config.cdroms).toEqual([{ vdev: "hdc", image: "tools.iso" }, { vdev: "hdd" }, { vdev: "hdb" }]);
    expect(notes.join("\n")).toContain("`xl cd-insert web hdc /srv/iso/tools.iso` fills it");
    const renamed = importXl(`${WEB.replace('"pvh"', '"hvm"')}${disks}`, { name: "shop" });
    expect(renamed.notes.join("\n")).toContain("`xl cd-insert shop hdc ");
    const pvh = importXl(`${WEB}${disks}`);
    expect(pvh.config).not.toHaveProperty("cdroms");
    expect(pvh.notes.join("\n")).toContain("left out: hdc, hdd, hdb, because only HVM guests");
  });

  it("the import keeps further settings under their names", () => {
    const { config } = importXl(
      `${WEB}localtime = 1\nmaxvcpus = 4\ntsc_mode = "native"\npci = []\nnomigrate = 0\n`,
    );
    expect(config.options).toEqual({ on_crash: "restart", localtime: 1, maxvcpus: 4 });
    expect(config.tscMode).toBe("native");
  });

  it.each([
    ["pci = [ '0000:03:00.0' ]", "12: pci: a device of this host is passed through"],
    ["nomigrate = 1", "12: nomigrate: the configuration forbids migration"],
    ["keymap = '../../x'", '12: keymap: "../../x" is not a supported value'],
    ["vnuma = [ 'pnode=0' ]", "12: vnuma: not a supported setting"],
    ["spice = 1", "12: spice: SPICE is not supported"],
    [
      "device_model_args = [ '-s' ]",
      "12: device_model_args: arguments for the device model are not supported",
    ],
    ["on_poweroff = 'preserve'", '12: on_poweroff = "preserve" is not supported'],
    ["maxmem = 256", "12: maxmem is less than memory"],
    ["bootloader = '/srv/own-loader'", "12: the boot loader own-loader"],
    ["vif = [ 'bridge=br0,script=vif-route' ]", "12: the network script vif-route"],
    ["vif = [ 'backend=net' ]", "12: the network driver domain net"],
    ["vif = [ 'mac=00:16:3e' ]", '12: the address "00:16:3e" of a network interface is invalid'],
    ["disk += [ '/dev/x,raw,xvda1,rw' ]", "12: two disks are called xvda1"],
    ["memory = 'much'", '12: "much" is not a number'],
    ["memory = '1GiB'", '12: "1GiB" is not a number of MiB'],
    ["memory = 1073741824", "12: 1073741824 MiB are more than any host has"],
  ])("the import of an xl configuration refuses %s, with its line", (line, problem) => {
    expect(problemsOf(`${WEB}${line}\n`)).toEqual([problem]);
  });

  it.each([
    ["usbdevice = ['tablet', 'host:1.2']", 'write "tablet", "mouse" or "keyboard", or take it out'],
    ["soundhw = 'all'", 'write "ac97", "es1370", "hda" or "sb16", or'],
    ["vncdisplay = 5100", "write 0 to 99, or"],
    ["serial = 'file:/x'", 'write "pty" or "none", or'],
    ["keymap = 'de-latin1'", 'write a text such as "de" or "pt-br", or'],
    ["localtime = 'yes'", "write 1 or 0, or"],
    ["viridian = 'all'", 'write 1 or 0 or a list such as ["all"], or'],
    ["vga = 'qxl'", 'write "stdvga", "cirrus" or "none", or'],
    ["maxvcpus = 128", "write 1 to 64, or"],
    ["memory = '1024MB'", "write 1024"],
    ["memory = '2GB'", "write 2048"],
    ["memory = 16", "write 32 or more"],
    ["vcpus = 128", "must be 1 to 64"],
    ["vif = [ 'ip=10.0.0.9 bridge=br1' ]", "a comma is missing before bridge="],
    ["disk = [ '/dev/vg/a,raw,xvda access=rw' ]", "a comma is missing before access="],
    ["vif = [ 'vifname=web;0' ]", "vif: vifname: letters, digits"],
    ["extra = 'a\\tb'", "extra: no control characters"],
    ["name = 'Office 2022'", "`sojourn create office-2022 --from-xl /x/web.cfg`"],
    ["name = '2nd-shop'", "`sojourn create vm-2nd-shop --from-xl"],
    ["name = 'Büro'", "`sojourn create buro --from-xl"],
    ["name = '10.0.1.235'", "`sojourn create vm-10.0.1.235 --from-xl"],
  ])("the import of an xl configuration refuses %s, and says what to write", (line, remedy) => {
    const refusal = (): XlImportError => {
      try {
        importXl(`${WEB}${line}\n`, { file: "/x/web.cfg" });
      } catch (error) {
        if (error instanceof XlImportError) return error;
        throw error;
      }
      throw new Error("it was taken over");
    };
    const { problems } = refusal();
    expect(problems).toHaveLength(1);
    expect(problems[0]!.line).toBe(12);
    expect(`${problems[0]!.reason} (${problems[0]!.remedy})`).toContain(remedy);
  });

  it("a domain whose name cannot be kept gets the one that the user gives", () => {
    expect(importXl(`${WEB}name = 'Office 2022'`, { name: "office" }).name).toBe("Office 2022");
  });

  it("a kernel that xl gives to pygrub is none of this host's, and a ramdisk without a kernel is not used", () => {
    const pygrub = `${WEB.replace(/^(?:kernel|ramdisk|root|extra).*\n/gm, "")}bootloader = "pygrub"\n`;
    const both = importXl(`${pygrub}kernel = "/vmlinuz"\nramdisk = "/initrd.img"`);
    expect(both.config).toEqual(importXl(pygrub).config);
    expect(both.notes).toEqual([expect.stringMatching(/^kernel = "\/vmlinuz" is left out: pygrub boots/)]);
    expect(importXl(`${pygrub}ramdisk = "/srv/initrd.gz"`)).toEqual(importXl(pygrub));
  });

  it("the import of an xl configuration reports all problems at once", () => {
    expect(problemsOf("disk = [ '/srv/a.qcow2,qcow2,xvda' ]\npci = [ '03:00.0' ]\n")).toEqual([
      "1: a disk of format qcow2",
      "1: it has no name",
      "1: it has no memory",
      "1: it has no kernel or boot loader",
      "2: pci: a device of this host is passed through",
    ]);
  });

  it("the import of an xl configuration reports a line that xl could not read either", () => {
    expect(problemsOf("name = web\n")).toEqual([
      "1: a value must be a string in quotes, a number, or a list in brackets",
    ]);
  });
});

describe("when a PV domain is imported", () => {
  const PV = WEB.replace('type = "pvh"\n', "").replace("vmlinuz-6.1", "grub-x86_64-xen.bin");

  it("a PV domain gets a note that it cannot migrate, and how to change that", () => {
    const { config, notes } = importXl(PV);
    expect(config.type).toBe("pv");
    expect(notes.join("\n")).toMatch(/a PV guest, which Debian's Xen cannot move.*--type pvshim/);
  });

  it("a PV domain can become one that migrates, with its own kernel or with one for PVH", () => {
    expect(importXl(PV, { type: "pvshim" }).config).toMatchObject({
      type: "pvh",
      kernel: "grub-x86_64-xen.bin",
      options: { pvshim: 1 },
    });
    const { config, notes } = importXl(PV, { type: "pvh" });
    expect(config).toMatchObject({ type: "pvh", kernel: "grub-i386-xen_pvh.bin" });
    expect(config.options).not.toHaveProperty("pvshim");
    expect(notes.join("\n")).not.toContain("cannot move");
  });

  it("`--type` is refused for a domain that is not PV", () => {
    expect(() => importXl(WEB, { type: "pvh" })).toThrow(/line 2: --type is for PV guests/);
  });
});

describe("when a disk's line is imported", () => {
  it.each([
    ["/dev/vg/a,raw,xvda,rw", "xvda=/dev/vg/a"],
    ["/dev/vg/a,,xvda", "xvda=/dev/vg/a"],
    ["phy:/dev/vg/a,xvda1,w", "xvda1=/dev/vg/a"],
    ["file:/srv/a.img,hda,w", "hda=/srv/a.img"],
    ["tap:aio:/srv/a.img,xvda,w", "xvda=/srv/a.img"],
    ["format=raw, vdev=xvdb, access=rw, target=/srv/a, with a comma", "xvdb=/srv/a, with a comma"],
    ["vdev=xvda,backendtype=phy,discard,target=/dev/sdb1", "xvda=/dev/sdb1"],
    ["/dev/vg/a,vdev=sda,format=raw", "sda=/dev/vg/a"],
    ["format=raw,/dev/vg/a,xvda,w", "xvda=/dev/vg/a"],
    ["vdev=xvda,/dev/vg/a,raw,rw", "xvda=/dev/vg/a"],
    ["raw:/dev/vg/a,xvda,w", "xvda=/dev/vg/a"],
    ["phy:/dev/vg/a,ioemu:hda,w", "hda=/dev/vg/a"],
    ["/dev/vg/a,raw,xvda,ro", "xvda=/dev/vg/a"],
    ["backend=0,vdev=xvda,target=/dev/vg/a", "xvda=/dev/vg/a"],
  ])("the disk line %s is read as %s", (disk, result) => {
    expect(diskOf(disk)).toBe(result);
  });

  it.each([
    ["/srv/a.qcow2,qcow2,xvda,rw", "a disk of format qcow2"],
    ["tap:qcow2:/srv/a.qcow2,xvda,w", "a disk of format qcow2"],
    ["file:/srv/cd.iso,hdc:cdrom,r", "it has no disk"],
    ["drbd:web,xvda,w", "the disk script block-drbd"],
    ["vdev=xvda,specification=virtio,target=/dev/a", "a virtio disk"],
    ["/dev/vg/a,raw,xvda,x", 'the access "x" of the disk xvda'],
    ["vdev=xvda,script=block-iscsi,target=iqn:x", "the disk script block-iscsi"],
    ["vdev=xvda,backend=storage,target=/dev/a", "a disk of a driver domain"],
    ["web.img,raw,xvda,rw", 'the disk "web.img,raw,xvda,rw" without an absolute path'],
    ["/dev/vg/a,raw,disk0,rw", 'the disk "/dev/vg/a,raw,disk0,rw" without a name such as xvda'],
    ["/dev/vg/a,raw,xvda,rw,more", '"more" in the disk'],
    ["vdev=xvda,colocated=1,target=/dev/a", "the disk's colocated"],
  ])("the disk line %s is refused", (disk, reason) => {
    expect(diskOf(disk)).toContain(`refused 9: ${reason}`);
  });
});
