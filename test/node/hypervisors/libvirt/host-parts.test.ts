/** Tests what this host's libvirt gets of an arriving VM's XML, on its first visit and when it returns. */

import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it } from "vitest";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { changesHere, forOtherHosts, forThisHost } from "../../../../node/hypervisors/libvirt/host-parts.ts";
import { parseXml, textAt, writeXml } from "../../../../node/hypervisors/libvirt/xml.ts";
import { VERSIONS } from "./recorded-host.ts";

const XML = readFileSync(join(import.meta.dirname, "recorded-domain.xml"), "utf8");
const QEMU = "/usr/bin/qemu-system-x86_64";
const CHANNELS = "/var/lib/libvirt/qemu/channel/target";
const AGENT = "<target type='virtio' name='org.qemu.guest_agent.0'/>";

const root = mkdtempSync(join(tmpdir(), "lv-"));
mkdirSync(join(root, "usr/bin"), { recursive: true });
for (const name of ["qemu-system-x86_64", "qemu-nbd", "wrapper"])
  writeFileSync(join(root, "usr/bin", name), "");
symlinkSync("qemu-system-x86_64", join(root, "usr/bin/kvm"));
afterAll(() => rmSync(root, { recursive: true }));

const withDevice = (device: string): string => XML.replace("</devices>", `${device}</devices>`);
const withSetting = (setting: string): string => XML.replace("</domain>", `${setting}</domain>`);
const withEmulator = (path: string): string => XML.replace(QEMU, path);

function arrived(xml: string, own?: string): string {
  return forThisHost(xml, { root, own: own === undefined ? undefined : parseXml(own) });
}

/** The lines of the XML in any order, with each element's attributes in any order. */
function linesOf(xml: string): string[] {
  const lines = writeXml(parseXml(xml)).split("\n");
  return lines
    .map((line) =>
      line
        .split(/ |\/?>$/)
        .sort()
        .join(" "),
    )
    .sort();
}

describe("an arriving VM", () => {
  it.each(VERSIONS)("keeps all that virt-install has given it, with libvirt %s", (version) => {
    for (const dump of ["dumpxml--inactive", "dumpxml--migratable"]) {
      const xml = readFileSync(join(import.meta.dirname, "recorded", version, dump), "utf8");
      const kept = linesOf(arrived(xml));
      const lost = linesOf(xml).filter((line) => !kept.includes(line));
      expect(lost.filter((line) => !/<listen|resource>|<partition/.test(line))).toEqual([]);
    }
  });

  it.each([
    withSetting("<on_lockfailure>poweroff</on_lockfailure>"),
    withSetting("<memtune><hard_limit unit='KiB'>1048576</hard_limit></memtune>"),
    withSetting("<metadata><a:b xmlns:a='urn:a' c='/d'><![CDATA[<e> & f]]></a:b></metadata>"),
    withSetting(
      "<sysinfo type='fwcfg'><entry name='opt/com.example/a'>{&quot;b&quot;: 1, 2}</entry></sysinfo>",
    ),
    withSetting("<cputune><vcpupin vcpu='0' cpuset='0-3,^2'/></cputune>"),
    withDevice(
      "<interface type='bridge'><source bridge='br0'/><target dev='web0'/><rom file=''/></interface>",
    ),
    withDevice("<channel type='spiceport'><source channel='org.spice-space.webdav.0'/></channel>"),
    withDevice("<graphics type='spice' passwd='/a,&lt;b'><listen type='none'/></graphics>"),
    XML.replace("<source file", "<source startupPolicy='optional' file"),
    XML.replace("offset='utc'", "offset='timezone' timezone='America/Port-au-Prince'"),
  ])("keeps a setting that names nothing of its host (%#)", (xml) => {
    expect(xml).not.toBe(XML);
    const kept = xml.replace(/<resource>.*<\/resource>/s, "");
    expect(linesOf(arrived(xml))).toEqual(linesOf(kept));
  });

  it.each([
    ["a second emulator", withDevice("<emulator>/usr/bin/wrapper</emulator>"), "a second <emulator>"],
    [
      "an emulator in another namespace",
      XML.replace("<emulator>", `<emulator xmlns='urn:a'>${QEMU}</emulator><emulator>`),
      "attribute xmlns",
    ],
    ["an element inside the emulator", withEmulator(`${QEMU}<a>-other</a>`), "cannot move it yet"],
    ["a second driver", XML.replace("<backingStore/>", "<driver type='qcow2'/>"), "a second <driver>"],
    ["a second list of devices", withSetting("<devices/>"), "a second <devices>"],
    ["a second UUID", withSetting("<uuid>0</uuid>"), "a second <uuid>"],
    [
      "a type in another namespace",
      XML.replace("<serial type='pty'", "<serial xmlns:x='urn:a' x:type='file' type='pty'"),
      "attribute xmlns:x",
    ],
    [
      "a namespace that the VM has declared",
      XML.replace("<domain", "<domain xmlns:x='urn:a'").replace("<serial ", "<serial x:type='file' "),
      "attribute x:type",
    ],
    [
      "another VM's file for its firmware",
      withSetting("<sysinfo><entry name='opt/a' file='/var/lib/libvirt/qemu/domain-1-db/key'/></sysinfo>"),
      "names a file",
    ],
    ["the host's keyboard", withDevice("<input type='evdev'><source dev='a'/></input>"), "input device"],
    [
      "a log of passt",
      withDevice("<interface type='user'><backend type='passt' logFile='a'/></interface>"),
      "names a file",
    ],
    [
      "a path as a channel's name",
      withDevice("<channel type='unix'><target type='virtio' name='../a'/></channel>"),
      "this value of name",
    ],
    ["a window on the host's desktop", withDevice("<graphics type='sdl'/>"), "this value of type"],
    [
      "a keymap with an option of QEMU",
      withDevice("<graphics type='vnc' keymap='a,b=c'/>"),
      "value of keymap",
    ],
    ["raw access to the host's disks", XML.replace("<disk ", "<disk rawio='yes' "), "attribute rawio"],
    [
      "a CD at a relative path",
      withDevice("<disk type='file' device='cdrom'><driver type='raw'/><source file='a.iso'/></disk>"),
      "is in the drive",
    ],
    ["a container", XML.replace("<domain type='qemu'", "<domain type='lxc'"), "this value of type"],
    ["a path as its name", XML.replace("<name>vm", "<name>../vm"), "this text"],
    ["words between its devices", withDevice("a"), "this text"],
    ["an element that every object inherits", withDevice("<constructor/>"), "cannot move it yet"],
  ])("is refused with %s", (_, xml, words) => {
    expect(() => arrived(xml)).toThrow(words);
    expect(() => arrived(xml)).toThrow(/HYPERVISOR_IMMOVABLE.*line \d+ of its XML, `<.*; ./);
  });

  it("is refused without its screen's password in the message", () => {
    const xml = withDevice("<graphics type='vnc' passwd='sesame' new='yes'/>");
    expect(() => arrived(xml)).toThrow("`<graphics type='vnc' new='yes'/>");
  });
});

/** A VM with a part that belongs to its host, the same VM on another host, and what `plan` says of that. */
const HOST_PARTS: readonly [what: string, own: string, elsewhere: string, note?: string][] = [
  [
    "root as QEMU's user",
    withSetting("<seclabel type='static' model='dac' relabel='no'><label>+0:+0</label></seclabel>"),
    XML,
    "default user and security labels",
  ],
  ["no AppArmor profile", withSetting("<seclabel type='none' model='apparmor'/>"), XML, "security labels"],
  ["AppArmor", withSetting("<seclabel type='dynamic' model='apparmor' relabel='yes'/>"), XML],
  [
    "a disk's label",
    XML.replace("vm.img'/>", "vm.img'><seclabel model='dac' relabel='no'/></source>"),
    XML,
    "security labels",
  ],
  ["a control group", XML.replace("/machine<", "/system<"), XML, "control group"],
  [
    "real-time vCPUs",
    withSetting("<cputune><shares>9</shares><vcpusched vcpus='0' scheduler='fifo' priority='99'/></cputune>"),
    withSetting("<cputune><shares>9</shares></cputune>"),
    "default scheduler",
  ],
  [
    "a screen on all addresses",
    withDevice(
      "<graphics type='vnc' port='5901' autoport='no' websocket='5701' listen='0.0.0.0'><listen type='address' address='0.0.0.0'/></graphics>",
    ),
    withDevice("<graphics type='vnc' autoport='yes' websocket='-1'/>"),
    "its screen listens",
  ],
  [
    "a screen on a fixed port of loopback",
    withDevice(
      "<graphics type='vnc' port='5901' autoport='no' listen='::1'><listen type='address' address='::1'/></graphics>",
    ),
    withDevice("<graphics type='vnc' autoport='yes' listen='::1'/>"),
    "its screen listens",
  ],
  [
    "a screen's socket",
    withDevice(
      `<graphics type='vnc' socket='${CHANNELS}/a'><listen type='socket' socket='${CHANNELS}/a'/></graphics>`,
    ),
    withDevice("<graphics type='vnc'><listen type='socket'/></graphics>"),
  ],
  [
    "a D-Bus address",
    withDevice("<graphics type='dbus' address='unix:path=/run/a'/>"),
    withDevice("<graphics type='dbus'/>"),
  ],
  [
    "a channel's socket",
    withDevice(
      `<channel type='unix'><source mode='connect' path='${CHANNELS}/domain-1-db/a'/>${AGENT}</channel>`,
    ),
    withDevice(`<channel type='unix'>${AGENT}</channel>`),
  ],
  [
    "a serial port's socket",
    withDevice(`<serial type='unix'><source mode='bind' path='${CHANNELS}/a'/><target port='1'/></serial>`),
    withDevice("<serial type='pty'><target port='1'/></serial>"),
    "serial port is a terminal",
  ],
  [
    "forwarded ports",
    withDevice(
      "<interface type='user'><source dev='eth0'/><backend type='passt'/><portForward proto='tcp'><range start='22'/></portForward></interface>",
    ),
    withDevice("<interface type='user'><backend type='passt'/></interface>"),
    "no ports are forwarded",
  ],
  [
    "a sound server",
    withDevice("<audio id='1' type='pulseaudio' serverName='unix:/run/a'><input name='b'/></audio>"),
    withDevice("<audio id='1' type='none'/>"),
    "sound is off",
  ],
  [
    "an emulator of its own",
    withEmulator("/usr/bin/wrapper"),
    XML.replace(/<emulator.*/, ""),
    "default emulator",
  ],
];

describe.each(HOST_PARTS)("a VM with %s", (_, own, elsewhere, note) => {
  it("does not get it on another host, and the plan says so", () => {
    expect(linesOf(arrived(own))).toEqual(linesOf(elsewhere.replace(/<resource>.*<\/resource>/s, "")));
    const notes = changesHere(parseXml(own), { root });
    expect(notes).toEqual(note === undefined ? [] : [expect.stringContaining(note)]);
  });

  it("has it again when it returns", () => {
    // The other host's libvirt has put in its default emulator.
    const returning = arrived(own).replace(/<devices>(?!\s*<emulator>)/, `$&<emulator>${QEMU}</emulator>`);
    expect(linesOf(arrived(returning, own))).toEqual(linesOf(own));
    expect(changesHere(parseXml(returning), { root, own: parseXml(own) })).toEqual([]);
  });
});

describe("a VM that returns", () => {
  const screen = (more: string, listen = "type='address' address='0.0.0.0'"): string =>
    withDevice(`<graphics type='vnc' ${more}><listen ${listen}/></graphics>`);

  it("gets its screen's address only if the screen still has a password, and still listens", () => {
    expect(arrived(screen("passwd='new'"), screen("passwd='old'"))).toMatch(/'new'.*0\.0\.0\.0/s);
    expect(arrived(screen(""), screen("passwd='old'"))).not.toMatch(/0\.0\.0\.0|old/);
    expect(arrived(screen("passwd=''"), screen("passwd='old'"))).not.toContain("0.0.0.0");
    expect(arrived(screen("", "type='none'"), screen(""))).not.toContain("0.0.0.0");
  });

  it("listens on the host's default address again", () => {
    const confined = screen("listen='127.0.0.1'", "type='address' address='127.0.0.1'");
    expect(arrived(confined, screen("autoport='yes'", "type='address'"))).not.toContain("127.0.0.1");
  });

  it("gets no labels from the other host", () => {
    expect(arrived(withSetting("<seclabel type='none'/>"), XML)).not.toContain("seclabel");
  });

  it("gets its vCPUs' scheduler only if it has as many as before", () => {
    const own = withSetting("<cputune><vcpusched vcpus='0' scheduler='rr' priority='1'/></cputune>");
    expect(arrived(XML, own)).toContain("<vcpusched");
    expect(arrived(XML.replace(">1</vcpu>", ">2</vcpu>"), own)).not.toContain("<vcpusched");
  });

  it("keeps the edits that it got on the other host", () => {
    const edited = XML.replace("discard='unmap'", "cache='none'").replace(/<memballoon.*/, "");
    expect(linesOf(arrived(edited, XML))).toEqual(linesOf(edited));
  });
});

describe("the emulator", () => {
  it.each(["/usr/bin/kvm", "/usr/bin/qemu-nbd", "/usr/local/bin/qemu-system-x86_64", ` ${QEMU}/../wrapper`])(
    "is libvirt's default in place of %s",
    (path) => {
      expect(readDomain(arrived(withEmulator(path))).emulator).toBe("");
    },
  );

  it("is named by its real path for hosts of earlier releases, which also get no label that libvirt has chosen", () => {
    const labels = "<seclabel type='dynamic' model='apparmor'/><seclabel type='none' model='dac'/>";
    const xml = withSetting(labels).replace(QEMU, "/usr/bin/kvm");
    expect(forOtherHosts(xml, root)).toBe(withSetting("<seclabel type='none' model='dac'/>"));
    const snapshot = parseXml(forOtherHosts(`<domainsnapshot>${xml}</domainsnapshot>`, root));
    expect(textAt(snapshot, "domain", "devices", "emulator")).toBe(QEMU);
    expect(forOtherHosts(withEmulator("/usr/bin/wrapper"), root)).toBe(withEmulator("/usr/bin/wrapper"));
  });
});

describe("the logs of an arriving VM's ports", () => {
  const STEM = "/var/log/libvirt/qemu/sojourn-6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";
  const logging = (path: string): string =>
    XML.replace(
      /<serial .*<\/console>/s,
      `<serial type='file'><source path='${path}' append='on'/><target port='0'/></serial>
       <serial type='pty'><log file='${path}.1'/><target port='1'/></serial>
       <console type='file'><source path='${path}'/><target type='serial' port='0'/></console>`,
    );
  const logsOf = (xml: string): string[] => xml.match(/(?<=<source path='|<log file=')[^']*/g) ?? [];

  it("are never the files that the source names, and the plan says so", () => {
    const xml = logging("/etc/shadow");
    expect(logsOf(arrived(xml))).toEqual([0, 1, 0].map((port) => `${STEM}-serial${port}.log`));
    expect(arrived(xml)).toContain("append='on'");
    expect(changesHere(parseXml(xml), { root })).toEqual([expect.stringContaining("write their logs")]);
  });

  it("are those that it had here when it returns", () => {
    expect(logsOf(arrived(logging("/etc/shadow"), logging("/srv/log")))).toEqual([
      "/srv/log",
      "/srv/log.1",
      "/srv/log",
    ]);
  });
});
