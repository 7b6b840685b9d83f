/** Tests which parts of a backup's settings a restored VM gets, and which it must not share with the original. */

import { expect, test } from "vitest";
import { restoredSettings } from "../../../../node/data/restore/restored-settings.ts";
import { parseLibvirtConfig } from "../../../../node/hypervisors/libvirt/config.ts";
import { attributeAt, parseXml, textAt } from "../../../../node/hypervisors/libvirt/xml.ts";

const MAC = "52:54:00:12:34:56";
const [SAVED, PRESENT] = ["11111111-0000-4000-8000-000000000001", "22222222-0000-4000-8000-000000000002"];

function libvirtSettings(uuid: string, name: string): string {
  const machine = `<domain type='kvm'><name>${name}</name><uuid>${uuid}</uuid>
    <devices><interface type='bridge'><mac address='${MAC}'/></interface></devices></domain>`;
  const snapshots = [
    { xml: `<domainsnapshot><name>clean</name>${machine}</domainsnapshot>`, isCurrent: true },
  ];
  return JSON.stringify({
    uuid,
    xml: machine,
    definition: machine,
    autostart: true,
    snapshots,
    state: { mark: "own" },
  });
}

function restored(
  hypervisor: string,
  config: string,
  as: { present?: string; isClone?: boolean } = {},
): string {
  return restoredSettings(
    { hypervisor, config },
    { name: "new", present: as.present, isClone: as.isClone ?? false },
  ).config;
}

test("an overwritten libvirt VM keeps its name, UUID and MAC address, and gets the backup's firmware state", () => {
  const present = libvirtSettings(PRESENT, "renamed");
  const config = restored("libvirt", libvirtSettings(SAVED, "web"), { present });
  const { uuid, definition, snapshots, state, autostart } = parseLibvirtConfig(config);
  expect([uuid, textAt(parseXml(definition), "name"), autostart]).toEqual([PRESENT, "renamed", true]);
  const snapshot = parseXml(snapshots![0]!.xml);
  expect([textAt(snapshot, "name"), textAt(snapshot, "domain", "name")]).toEqual(["clean", "renamed"]);
  expect(config).not.toContain(SAVED);
  expect(definition).toContain(MAC);
  expect(state?.mark).not.toBe("own");
});

test("a clone shares neither UUID nor MAC address with the original, and has one new address everywhere", () => {
  const config = restored("libvirt", libvirtSettings(SAVED, "web"), { isClone: true });
  const { xml, definition, autostart } = parseLibvirtConfig(config);
  const [now, next] = [xml, definition].map((each) =>
    attributeAt(parseXml(each), "address", "devices", "interface", "mac"),
  );
  expect(config).not.toMatch(new RegExp(`${SAVED}|${MAC}`));
  expect([now, textAt(parseXml(definition), "name"), autostart]).toEqual([next, "new", false]);
  expect(now).toMatch(/^52:54:00(?::[\da-f]{2}){3}$/);
});

test("a libvirt clone takes no tap device, switch port or vsock address of the original", () => {
  const card =
    "<target dev='web0'/><virtualport type='openvswitch'><parameters interfaceid='web-port'/></virtualport>";
  const saved = libvirtSettings(SAVED, "web").replaceAll(
    "</interface>",
    `${card}$&<vsock model='virtio'><cid auto='no' address='77'/></vsock>`,
  );
  const unique = /web0|web-port|'77'/g;
  expect(restored("libvirt", saved).match(unique)).toHaveLength(9);
  expect(restored("libvirt", saved, { isClone: true }).match(unique)).toBeNull();
});

test("a Xen clone takes no card's name; its IPv6 address is not taken for a MAC address", () => {
  const ip = "fd:10:20:30:40:50:60:70";
  const saved = JSON.stringify({ vifs: [{ mac: "00:16:3e:00:00:01", vifname: "web0", ip }] });
  expect(restored("xen", saved)).toBe(saved);
  expect(JSON.parse(restored("xen", saved, { isClone: true })).vifs).toEqual([
    { mac: expect.stringMatching(/^00:16:3e:(?!00:00:01)/), ip },
  ]);
});

test("a restored Xen VM keeps its UUID, unless it is a clone", () => {
  const saved = JSON.stringify({ uuid: SAVED });
  expect([restored("xen", saved), restored("xen", saved, { isClone: true })]).toEqual([saved, "{}"]);
});

test("a restored QEMU VM does not name the socket of another program's QEMU", () => {
  expect(restored("qemu", '{"cpus":2,"qmp":"/run/web.qmp","nodes":["disk0"]}')).toBe('{"cpus":2}');
});

test("the successor of a lost libvirt VM has its name, UUID, MAC address and autostart", () => {
  const saved = { hypervisor: "libvirt", config: libvirtSettings(SAVED, "Web Server") };
  const { config } = restoredSettings(saved, {
    name: "web",
    present: undefined,
    isClone: false,
    isSuccessor: true,
  });
  const { uuid, definition, autostart } = parseLibvirtConfig(config);
  expect([uuid, textAt(parseXml(definition), "name"), autostart]).toEqual([SAVED, "Web Server", true]);
  expect(definition).toContain(MAC);
});
