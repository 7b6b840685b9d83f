/** Tests what of a libvirt domain's XML can move, on XML that libvirt 9.0 has printed. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { describe, expect, it } from "vitest";
import { readDomain, withPaths } from "../../../../node/hypervisors/libvirt/domain-xml.ts";

const XML = readFileSync(join(import.meta.dirname, "recorded-domain.xml"), "utf8");
const DISK = "<source file='/srv/vm.img'";

/** Puts `element` into the domain as its last device. */
function withDevice(element: string): string {
  return XML.replace("  </devices>", `    ${element}\n  </devices>`);
}

function withOs(element: string): string {
  return XML.replace("<boot dev='hd'/>", element);
}

describe("the XML of a libvirt domain", () => {
  it("has the disks, networks and memory of the domain", () => {
    const { disks, ...domain } = readDomain(
      withDevice("<interface type='bridge'><source bridge='br0'/></interface>"),
    );
    expect(domain).toMatchObject({
      uuid: "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001",
      name: "vm",
      memoryBytes: 32 << 20,
      emulator: "/usr/bin/qemu-system-x86_64",
      machine: "pc-q35-10.0",
      networks: ["bridge:br0"],
    });
    expect(disks).toMatchObject([{ name: "vda", path: "/srv/vm.img" }]);
  });

  it("changes only the paths of the disks for another host", () => {
    const moved = withPaths(XML, new Map([["vda", "/images/it's & <new>.img"]]));
    expect(moved).toContain("<source file='/images/it&apos;s &amp; &lt;new&gt;.img'/>");
    expect(readDomain(moved).disks[0]?.path).toBe("/images/it's & <new>.img");
    expect(withPaths(moved, new Map([["vda", "/srv/vm.img"]]))).toBe(
      withPaths(XML, new Map([["vda", "/srv/vm.img"]])),
    );
  });

  it("has a disk as a block device or as a file, whichever it is on the host", () => {
    const onDevice = withPaths(XML, new Map([["vda", "/dev/vg/vm"]]), () => true);
    expect(onDevice).toMatch(
      /<disk type='block' device='disk'>\s*<driver [^>]*'raw'[^>]*>\s*<source dev='\/dev\/vg\/vm'/,
    );
    const inFile = new Map([["vda", "/srv/vm.img"]]);
    expect(withPaths(onDevice, inFile)).toBe(withPaths(XML, inFile));
  });

  it("is not accepted without a place for each of its disks", () => {
    expect(() => withPaths(XML, new Map())).toThrow("knows no disk of this name");
  });

  it.each([
    ["a disk in VMDK", XML.replace("type='raw'", "type='vmdk'"), "format vmdk"],
    ["a disk whose format libvirt guesses", XML.replace(" type='raw'", ""), "only raw and qcow2"],
    [
      "a backing file on a server",
      XML.replace("<backingStore/>", "<backingStore type='network'><source name='b'/></backingStore>"),
      "virsh blockpull VM vda",
    ],
    ["a disk on a server", XML.replace("<disk type='file'", "<disk type='network'"), 'type "network"'],
    [
      "a SCSI device of this host",
      XML.replace("device='disk'", "device='lun'"),
      "commands directly to a device",
    ],
    [
      "a disk that is being copied",
      XML.replace("<backingStore/>", "<mirror type='file'/>"),
      "a disk with <mirror>",
    ],
    ["a passed-through device", withDevice("<hostdev mode='subsystem' type='pci'/>"), "virsh detach-device"],
    ["a shared folder", withDevice("<filesystem type='mount'/>"), "a folder of this host"],
    ["the host's TPM", withDevice("<tpm><backend type='passthrough'/></tpm>"), "TPM or its state"],
    [
      "a TPM's state elsewhere",
      withDevice("<tpm><backend type='emulator'><source/></backend></tpm>"),
      "TPM or its state",
    ],
    ["USB over a connection", withDevice("<redirdev bus='usb' type='tcp'/>"), "connection of this host"],
    ["a card's own ROM", withDevice("<interface type='user'><rom file='rom'/></interface>"), "names a file"],
    [
      "a screen's own socket",
      withDevice("<graphics><listen socket='/run/libvirt/qemu/channel/../../x'/></graphics>"),
      "names a file",
    ],
    ["a device that nobody has heard of", withDevice("<new-thing/>"), "cannot move it yet"],
    [
      "the host's CD drive",
      withDevice("<disk type='block' device='cdrom'><source dev='/dev/sr0'/><target dev='sda'/></disk>"),
      "virsh change-media VM sda --eject",
    ],
    [
      "a console on a device",
      withDevice("<serial type='dev'><source path='/dev/ttyS0'/></serial>"),
      "a device or a connection of this host",
    ],
    [
      "a volume that no pool has",
      XML.replace("<disk type='file'", "<disk type='volume'").replace(DISK, "<source pool='p' volume='v'"),
      "virsh pool-start p",
    ],
    [
      "a socket with a path of its own",
      withDevice("<channel type='unix'><source mode='bind' path='/run/x'/></channel>"),
      "the socket is a file of this host",
    ],
    [
      "random numbers from any file",
      withDevice("<rng model='virtio'><backend model='random'>/dev/sda</backend></rng>"),
      "/dev/urandom",
    ],
    [
      "an interface of the host for itself",
      withDevice("<interface type='direct'><source dev='eth0' mode='passthrough'/></interface>"),
      "use `mode='bridge'`",
    ],
    [
      "a card on a socket",
      withDevice("<interface type='vhostuser'><source path='/run/x'/></interface>"),
      "may not have this network",
    ],
    [
      "custom QEMU arguments",
      XML.replace("  <devices>", "  <qemu:commandline/>\n  <devices>"),
      "custom QEMU arguments",
    ],
    [
      "a kernel of this host",
      XML.replace("<boot dev='hd'/>", "<kernel>/etc/shadow</kernel>"),
      "the kernel is a file of this host",
    ],
    ["a firmware of its own", withOs("<loader>/usr/share/../../etc/shadow</loader>"), "firmware is a file"],
    ["variables from any file", withOs("<nvram template='/etc/shadow'/>"), "firmware is a file"],
    ["variables on a server", withOs("<nvram type='network'><source/></nvram>"), "not a plain file"],
    ["a firmware that it may change", withOs("<loader type='pflash'>/usr/share/a.fd</loader>"), "may write"],
    [
      "a file for its firmware",
      XML.replace("  <os>", "<sysinfo><entry file='/etc/shadow'/></sysinfo><os>"),
      "names a file",
    ],
  ])("is refused with %s, by line and with a remedy", (_, xml, words) => {
    expect(xml).not.toBe(XML);
    expect(() => readDomain(xml)).toThrow(words);
    expect(() => readDomain(xml)).toThrow(/HYPERVISOR_IMMOVABLE.*line \d+ of its XML, `<.*; ./);
  });

  it("names the line as the user finds it", () => {
    const xml = withDevice("<hostdev/>");
    const line = xml.split("\n").findIndex((text) => text.includes("hostdev")) + 1;
    expect(() => readDomain(xml)).toThrow(`line ${line} of its XML, \`<hostdev/>\``);
  });

  it.each(["", "<domain>", "<domain></name></domain>", `<!DOCTYPE x>${XML}`, XML + XML, "<a>".repeat(1000)])(
    "is refused if it is not what libvirt prints (%#)",
    (xml) => {
      expect(() => readDomain(xml)).toThrow("HYPERVISOR_BAD_SPEC");
    },
  );

  it("has the disk at the place that the other tests change", () => {
    expect(XML).toContain(DISK);
  });
});
