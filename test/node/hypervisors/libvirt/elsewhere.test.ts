/** Tests the hook with which libvirt refuses domains that are on another host. It runs as libvirt runs it. */

import { spawnSync } from "node:child_process";
import { chmodSync, mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { DefinedMarks } from "../../../../node/hypervisors/libvirt/defined-marks.ts";
import { Elsewhere, elsewhereFolder, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { HeldStarts } from "../../../../node/hypervisors/libvirt/held-starts.ts";
import { withPermit } from "../../../../node/hypervisors/libvirt-starts.ts";
import { marksFolder, removeMark, writeMark } from "../../../../node/hypervisors/marks.ts";

const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";
const OTHER = "7a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c002";
const DISK = "/srv/it is one.img";

describe("libvirt's hook", () => {
  let folder: string;
  let elsewhere: Elsewhere;

  beforeEach(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn's hook-"));
    elsewhere = new Elsewhere(folder);
    writeFileSync(join(folder, "hook"), hookText(folder, "a mark"), { mode: 0o755 });
  });

  afterEach(() => rmSync(folder, { recursive: true }));

  /** Starts a domain as libvirt does. Returns why the hook refuses that; "" if it does not. */
  function start(uuid: string, disk: string, operation = "prepare"): string {
    const input = `<domain><name>vm</name><uuid>${uuid}</uuid><source file='${disk}'/></domain>`;
    const { status, stderr } = spawnSync(join(folder, "hook"), ["vm", operation, "begin", "-"], { input });
    expect(status === 0, String(stderr)).toBe(String(stderr) === "");
    return String(stderr);
  }

  it("refuses a domain that has arrived until its disks have all blocks", async () => {
    await elsewhere.lacksBlocks(UUID, [DISK]);
    expect(start(UUID, DISK)).toContain("have not arrived yet: `sojourn start vm`");
    expect(elsewhere.all()).toEqual([]);
    await elsewhere.isHere(UUID);
    expect(start(UUID, DISK)).toBe("");
  });

  /** Starts a domain while the hook lacks root's right to read everything, as under SELinux. */
  function startConfined(): string {
    const user = process.getuid?.() === 0 ? { uid: 65534, gid: 65534 } : {};
    const { status, stderr } = spawnSync(join(folder, "hook"), ["vm", "prepare", "begin", "-"], {
      input: `<domain><uuid>${UUID}</uuid></domain>`,
      ...user,
    });
    expect(status === 0, String(stderr)).toBe(String(stderr) === "");
    return String(stderr);
  }

  it.each(["libvirt", "libvirt/elsewhere", `libvirt/elsewhere/${OTHER}`, "leases", `leases/${OTHER}`])(
    "lets no domain start while it may not read %s",
    async (path) => {
      await elsewhere.leaves(OTHER, [DISK]);
      await writeMark(folder, OTHER, { hypervisor: "libvirt", uuid: OTHER });
      spawnSync("chmod", ["-R", "a+rX", folder]);
      expect(startConfined()).toBe("");
      chmodSync(join(folder, path), 0);
      const refusal = startConfined();
      chmodSync(join(folder, path), 0o755);
      expect(refusal).toMatch(/cannot tell whether vm runs on another host.*: Permission denied/);
    },
  );

  // findmnt takes another fstab only from root.
  it.skipIf(process.getuid?.() !== 0)("lets no domain start while the data folder is not mounted", () => {
    const fstab = join(folder, "fstab");
    writeFileSync(fstab, `/dev/none ${folder.replaceAll(" ", "\\040")} ext4 nofail 0 0\n`);
    vi.stubEnv("LIBMOUNT_FSTAB", fstab);
    const refusal = start(UUID, DISK);
    vi.unstubAllEnvs();
    expect(refusal).toContain(`${folder} is not mounted`);
  });

  it("lets no domain start while the data folder is a link to nowhere", () => {
    writeFileSync(join(folder, "hook"), hookText(join(folder, "data"), "a mark"));
    expect(start(UUID, DISK)).toBe("");
    symlinkSync("/no/such/disk", join(folder, "data"));
    expect(start(UUID, DISK)).toContain("data leads nowhere");
  });

  it("lets every domain start on a host that no domain has left", () => {
    expect(start(UUID, DISK)).toBe("");
  });

  it("lets only a living daemon start or receive a domain that restarts by itself", async () => {
    await writeMark(folder, OTHER, { hypervisor: "libvirt", uuid: UUID });
    expect(start(UUID, DISK)).toContain("`sojourn start vm` starts it");
    expect(start(OTHER, DISK)).toBe("");
    await withPermit(folder, UUID, async () => expect(start(UUID, DISK)).toBe(""));
    expect(start(UUID, DISK)).toContain("restarts by itself");
    writeFileSync(join(marksFolder(folder), `starts-${UUID}`), `${process.pid} 1\n`);
    expect(start(UUID, DISK)).toContain("restarts by itself");
    await elsewhere.arrives(UUID, [DISK]);
    expect(start(UUID, DISK)).toBe("");
    await elsewhere.isHere(UUID);
    await removeMark(folder, OTHER);
    expect(start(UUID, DISK)).toBe("");
  });

  it("holds a domain with a copy back after a boot, and notes that its start is wanted", async () => {
    const held = new HeldStarts(folder, join(folder, "run"));
    await new DefinedMarks(folder).set(UUID);
    await held.holdAfterBoot(UUID);
    expect([start(UUID, DISK), await held.isWanted(UUID)]).toEqual(["", false]);
    rmSync(join(folder, "run"), { recursive: true });
    expect(start(OTHER, DISK)).toBe("");
    expect(start(UUID, DISK)).toContain("may have adopted vm");
    expect(await held.isWanted(UUID)).toBe(true);
    await held.allow(UUID);
    expect([start(UUID, DISK), await held.isWanted(UUID)]).toEqual(["", false]);
  });

  it("refuses a registered domain after `virsh migrate`, until that has brought it back", async () => {
    const run = join(folder, "run");
    const text = hookText(folder, "a mark").replaceAll('"/run/libvirt/qemu', `"${run}`);
    writeFileSync(join(folder, "hook"), text);
    mkdirSync(run);
    const endsIn = (job: string): void => {
      writeFileSync(join(run, "vm.xml"), `<job type='none' ${job}/>`);
      expect(start(UUID, DISK, "stopped")).toBe("");
    };
    endsIn("async='migration out' phase='confirm3'");
    expect(start(UUID, DISK)).toBe("");
    await new DefinedMarks(folder).set(UUID);
    endsIn("async='migration out' phase='perform3'");
    expect(start(UUID, DISK)).toBe("");
    endsIn("async='migration out' phase='confirm3'");
    expect(start(UUID, DISK)).toContain("`virsh migrate` has moved vm");
    expect(start(UUID, DISK, "migrate") + start(UUID, DISK)).toBe("");
    endsIn("async='migration in' phase='prepare'");
    expect(start(UUID, DISK)).toContain("`sojourn release vm`");
    expect(start(UUID, DISK, "migrate") + start(UUID, DISK)).toBe("");
    endsIn("async='none'");
    expect(start(UUID, DISK)).toBe("");
  });

  it("refuses a domain that has left, and says how it comes back", async () => {
    await elsewhere.leaves(UUID, [DISK]);
    expect(await elsewhere.hasLeft(UUID)).toBe(true);
    expect(start(UUID, "/another.img")).toContain("`sojourn migrate vm HOST` there brings it back");
    expect(start(UUID, DISK, "migrate")).toContain("on another host now");
  });

  it("refuses another domain on the disks of one that has left, and no other domain", async () => {
    await elsewhere.leaves(UUID, ["/srv/first.img", DISK]);
    expect(start(OTHER, DISK)).toContain(`${DISK} is an old copy`);
    expect(start(OTHER, "/srv/it is one.img.new")).toBe("");
  });

  it("says nothing at the restore of a saved domain, because libvirt 11 would delete its memory", async () => {
    await elsewhere.leaves(UUID, [DISK]);
    expect(start(UUID, DISK, "restore")).toBe("");
  });

  it("lets a domain arrive while the process lives that receives it, and not afterwards", async () => {
    await elsewhere.arrives(UUID, [DISK]);
    expect(start(UUID, DISK)).toBe("");
    expect(start(OTHER, DISK)).toContain("old copy");
    mkdirSync(elsewhereFolder(folder), { recursive: true });
    // A later process has the same id, and was started at another time.
    writeFileSync(join(elsewhereFolder(folder), UUID), `arriving ${process.pid} 1\n${DISK}\n`);
    expect(start(UUID, DISK)).toContain("on another host now");
    writeFileSync(join(elsewhereFolder(folder), UUID), `arriving 4194305 1\n${DISK}\n`);
    expect(start(UUID, DISK)).toContain("on another host now");
  });

  it("lets a domain start that has come back", async () => {
    await elsewhere.leaves(UUID, [DISK]);
    await elsewhere.isHere(UUID);
    expect(start(UUID, DISK)).toBe("");
  });
});
