import { expect, test } from "vitest";
import { parseQemuConfig } from "../../../../node/hypervisors/qemu/config.ts";
import { needForRoot, sandboxingOf } from "../../../../node/hypervisors/qemu/sandbox.ts";
import { QEMU_EXECUTABLE } from "./sector-guest.ts";

const executable = QEMU_EXECUTABLE ?? "qemu-system-x86_64";
const isRoot = process.geteuid?.() === 0;

test("only QEMU arguments that may name something of the host need a QEMU that runs as root", () => {
  const need = (...args: string[]): boolean =>
    needForRoot(parseQemuConfig(JSON.stringify({ arguments: args })), { executable }) !== undefined;
  expect(need()).toBe(false);
  expect(need("-device", "virtio-rng-pci,addr=05.0", "--set", "device.vbd0-device.addr=04.0")).toBe(false);
  expect(need("-object", "rng-random,id=r,filename=/dev/urandom")).toBe(false);
  for (const args of [
    ["-device", "vfio-pci,host=01:00.0"],
    ["-device", "virtio-net-pci,romfile=/srv/card.rom"],
    ["-netdev", "tap,id=n,script=/srv/up"],
    ["-drive", "file=/srv/seed.iso"],
  ]) {
    expect(need(...args)).toBe(true);
  }
});

test.skipIf(!isRoot || QEMU_EXECUTABLE === undefined)(
  "each domain has its own user id for QEMU, the same on every host, and never root's",
  async () => {
    const { sandbox } = await sandboxingOf({ executable });
    const ids = ["a", "b", "a"].map((domain) => sandbox!.idsOf(domain).uid);
    expect(ids[0]).toBe(ids[2]);
    expect(ids[0]).not.toBe(ids[1]);
    expect(Math.min(...ids)).toBeGreaterThan(0);
  },
);

test.skipIf(!isRoot)(
  "`qemu.user` sets one user for all domains, and an unknown user is refused",
  async () => {
    const { sandbox } = await sandboxingOf({ executable, user: "1234:5678" });
    expect(sandbox!.idsOf("a")).toEqual({ uid: 1234, gid: 5678 });
    expect((await sandboxingOf({ executable, user: "root" })).sandbox).toBeUndefined();
    await expect(sandboxingOf({ executable, user: "no-such-user" })).rejects.toMatchObject({
      code: "HYPERVISOR_PROCESS_FAILED",
      message: expect.stringContaining("no-such-user"),
    });
  },
);
