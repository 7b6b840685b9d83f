import { expect, test } from "vitest";
import { bridgeTrouble } from "../../../node/hypervisors/qemu/bridge-helper.ts";
import { qemuArguments } from "../../../node/hypervisors/qemu/command-line.ts";
import { parseQemuConfig, withProcessor } from "../../../node/hypervisors/qemu/config.ts";
import { kvmTrouble } from "../../../node/hypervisors/qemu/kvm-access.ts";

test("a new QEMU domain gets a processor of x86-64-v2, unless its settings or its host need another one", () => {
  expect(parseQemuConfig(withProcessor("", "x64"))).toMatchObject({ cpuModel: "Nehalem", cpus: 1 });
  expect(JSON.parse(withProcessor('{"cpus": 2}', "x64"))).toEqual({ cpus: 2, cpuModel: "Nehalem" });
  for (const settings of [
    { cpuModel: "qemu64" },
    { machine: "virt-9.0" },
    { arguments: ["-cpu", "host"] },
    { qmp: "/run/vm.qmp" },
  ]) {
    const text = JSON.stringify(settings);
    expect(withProcessor(text, "x64")).toBe(text);
  }
  expect(withProcessor("", "arm64")).toBe("");
  // Existing domains have no `cpuModel`, and keep their processor.
  expect(parseQemuConfig("").cpuModel).toBe("qemu64");
});

test("a QEMU domain with more disks and network cards than its machine has places for is refused", () => {
  const host = { executable: "qemu", acceleration: "tcg", kernelFolder: "", extraArguments: true } as const;
  const folder = { pidPath: "", controlPath: "", serialPath: "", consoleLogPath: "" };
  const nics = [{ mac: "52:54:00:12:34:56", backend: { type: "user" } }];
  const build = (disks: number, settings = {}): string[] => {
    const vbd = { name: "data", sizeBytes: 4096, socketPath: "", exportName: "" };
    const spec = { id: "", name: "web", memoryBytes: 64 << 20, config: "", vbds: Array(disks).fill(vbd) };
    const config = parseQemuConfig(JSON.stringify({ nics, ...settings }));
    return qemuArguments(spec, config, { folder, host, mode: "boot" });
  };
  // The balloon gives way to the last disk.
  expect(build(28, { balloon: true }).join()).toContain("virtio-balloon");
  expect(build(29, { balloon: true })).toHaveLength(build(29).length);
  build(40, { machine: "virt-9.0" });
  build(40, { arguments: ["-set", "device.vbd30-device.addr=01.1"] });
  expect(() => build(40)).toThrow(/40 disks and 1 network cards; leave out 11/);
});

test("a refusal of QEMU's helper for bridges is explained with the line to type", () => {
  const said =
    "access denied by acl file\nqemu-system-x86_64: -netdev bridge,br=br0,id=nic0: bridge helper failed";
  const allow = "`echo allow br0 >> /etc/qemu/bridge.conf` allows it";
  expect(bridgeTrouble(said)).toContain(allow);
  expect(bridgeTrouble("failed to parse default acl file `/etc/qemu/bridge.conf'", "br0")).toContain(allow);
  expect(bridgeTrouble("failed to get mtu of bridge `br0': No such device", "br0")).toBe(
    "there is no bridge br0 on this host",
  );
  expect(bridgeTrouble("Could not open '/srv/a.iso': No such file or directory")).toBeUndefined();
});

test("a QEMU that cannot use KVM is explained, with the command that says what to do", () => {
  const said =
    "Could not access KVM kernel module: No such file or directory\n" +
    "qemu-system-x86_64: -accel kvm: failed to initialize kvm: No such file or directory\n";
  expect(kvmTrouble(said)).toBe(
    "QEMU cannot use KVM on this host (No such file or directory): `sojourn doctor` there says how to get it, or what to set without it",
  );
  expect(kvmTrouble("qemu-system-x86_64: -m 1: invalid")).toBeUndefined();
});
