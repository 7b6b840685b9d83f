/**
 * Tests of QEMUs as distributions have them. Where a version from before 9.0 is installed, it runs here without KVM: with a
 * guest that writes nothing, because such a QEMU damages the memory of others.
 */

import { spawnSync } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, onTestFinished } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import { parseQemuConfig } from "../../../../node/hypervisors/qemu/config.ts";
import { kvmAccess } from "../../../../node/hypervisors/qemu/kvm-access.ts";
import { machinesOf, withMachine } from "../../../../node/hypervisors/qemu/new-machine.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { stopLimit } from "../../../../node/hypervisors/qemu/stop-limit.ts";
import { versionIn, whyTooOld, withThreadNames } from "../../../../node/hypervisors/qemu/version.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";
import { qemuAsWithKvm } from "./as-with-kvm.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "./sector-guest.ts";

const MIB = 1 << 20;
const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const INSTALLED = "qemu-system-x86_64";
const version = versionIn(spawnSync(INSTALLED, ["--version"], { encoding: "utf8" }).stdout ?? "");
const isOld = version !== undefined && version.major < 9;

it("QEMU from 6.2 on is taken with KVM, and from 9.0 on without it", () => {
  const verdicts = ["5.2", "6.1", "6.2", "7.2", "8.2", "9.0", "10.0"].map((name) => {
    const of = versionIn(`QEMU emulator version ${name}.1 (Debian)`)!;
    return [name, ...[false, true].map((isEmulating) => whyTooOld(of, { isEmulating }) === undefined)];
  });
  expect(verdicts).toEqual([
    ["5.2", false, false],
    ["6.1", false, false],
    ["6.2", true, false],
    ["7.2", true, false],
    ["8.2", true, false],
    ["9.0", true, true],
    ["10.0", true, true],
  ]);
});

it("only a QEMU before 11.0 is told to name its threads", () => {
  const args = ["-name", "guest=web", "-S"];
  expect(withThreadNames(args, { major: 10, minor: 2 })).toEqual([
    "-name",
    "guest=web,debug-threads=on",
    "-S",
  ]);
  expect(withThreadNames(args, { major: 11, minor: 0 })).toEqual(args);
});

describe("when QEMU may stop a guest that moves", () => {
  const old = { major: 7, minor: 2 };

  it("QEMU before 8.2 gets no parameter that it does not know, and stops the guest at the same rest of its memory", () => {
    const request = { bytes: 3 * MIB, bandwidth: 100 * MIB, measured: 1000 * MIB };
    expect(stopLimit({ major: 8, minor: 2 }, request)).toEqual({
      "downtime-limit": 1,
      "avail-switchover-bandwidth": (3 * MIB + 1) * 1000,
    });
    expect(stopLimit(old, request)).toEqual({ "downtime-limit": 30 });
  });

  it("an old QEMU never gets 0, with which it would stop any guest after the first pass", () => {
    expect(stopLimit(old, { bytes: 1, bandwidth: 0, measured: 0 })).toEqual({ "downtime-limit": 1 });
    expect(stopLimit(old, { bytes: 1, bandwidth: 100 * MIB, measured: 0 })).toEqual({ "downtime-limit": 1 });
  });

  it("an old QEMU may stop the guest at any rest in the end, also if the connection is slower than the highest rate", () => {
    for (const measured of [0, 10 * MIB]) {
      const rate = measured || 20 * MIB;
      const limit = stopLimit(old, { bytes: 1024 * MIB, bandwidth: 20 * 1024 * MIB, measured });
      expect((limit["downtime-limit"]! * rate) / 1000).toBeGreaterThanOrEqual(1024 * MIB);
    }
  });
});

describe("the machine of a new domain", () => {
  const until = (last: string): string[] => {
    const all = ["pc-q35-6.2", "pc-q35-7.2", "pc-q35-8.2", "pc-q35-9.0", "pc-q35-9.2", "pc-q35-10.0"];
    return all.slice(0, all.indexOf(last) + 1);
  };
  const machine = (text: string, here: readonly string[], ...elsewhere: string[][]): string =>
    parseQemuConfig(withMachine(text, { here, elsewhere })).machine;

  it("is the newest one that every host of the cluster can build, and 9.0 at most", () => {
    expect(machine("", until("pc-q35-10.0"), until("pc-q35-9.0"))).toBe("pc-q35-9.0");
    expect(machine("{}", until("pc-q35-10.0"), until("pc-q35-7.2"), until("pc-q35-8.2"))).toBe("pc-q35-7.2");
    expect(machine('{"cpus":2}', until("pc-q35-6.2"), until("pc-q35-10.0"))).toBe("pc-q35-6.2");
  });

  it("is one that the domain's first host can build, if the hosts have none in common", () => {
    expect(machine("", ["pc-q35-6.1", "pc-q35-6.2"], ["pc-q35-9.0"])).toBe("pc-q35-6.2");
  });

  it("does not depend on hosts that do not answer or have no QEMU", () => {
    expect(machine("", until("pc-q35-8.2"), [], [])).toBe("pc-q35-8.2");
    expect(withMachine("", { here: [], elsewhere: [until("pc-q35-7.2")] })).toBe("");
  });

  it("is the one that its settings name, or that it has already", () => {
    for (const text of ['{"machine":"pc-q35-9.0"}', '{"qmp":"/run/vm.qmp"}'])
      expect(withMachine(text, { here: until("pc-q35-7.2"), elsewhere: [] })).toBe(text);
  });
});

describe("with files in place of QEMU and the device for KVM", () => {
  let folder: string;
  beforeEach(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-versions-"));
  });
  afterEach(() => rm(folder, { recursive: true }));

  async function qemu(name: string): Promise<string> {
    const path = join(folder, "qemu");
    await writeFile(path, `#!/bin/sh\necho "QEMU emulator version ${name}.0"\n`, { mode: 0o755 });
    return path;
  }

  it("a QEMU in its sandbox gets KVM by a descriptor, and an old one by the device's group", async () => {
    const device = { mode: 0o20660, gid: 107 };
    const access = async (name: string, changed: Partial<typeof device> = {}) =>
      kvmAccess({ acceleration: "kvm", executable: await qemu(name) }, { ...device, ...changed });
    expect(await access("9.0")).toEqual({ isPassed: true });
    expect(await access("8.2")).toEqual({ isPassed: false, gid: 107 });
    // Everybody can open the device, or only root.
    expect(await access("6.2", { mode: 0o20666 })).toEqual({ isPassed: false });
    expect(await access("6.2", { gid: 0 })).toEqual({ isPassed: false });
    const executable = await qemu("9.0");
    expect(await kvmAccess({ acceleration: "tcg", executable }, device)).toEqual({ isPassed: false });
  });

  it("a host without QEMU can build no machine", async () => {
    expect(await machinesOf(join(folder, "missing"))).toEqual([]);
  });

  it.each([
    ["exec sleep 600", "did not answer within 0.2 s", 200],
    ["echo no such library >&2; exit 127", "failed (no such library)", undefined],
  ])("no machine type is guessed for a QEMU that does `%s`", async (script, words, timeoutMs) => {
    const path = join(folder, "qemu");
    await writeFile(path, `#!/bin/sh\n${script}\n`, { mode: 0o755 });
    await expect(machinesOf(path, timeoutMs)).rejects.toMatchObject({
      code: "HYPERVISOR_PROCESS_FAILED",
      detail: { reason: expect.stringContaining(words) },
    });
  });
});

describe.skipIf(!isOld)("with an installed QEMU from before 9.0", () => {
  let vbds: NbdVbds;
  let hosts: QemuHypervisor[];
  const qmp = new QmpConnections();

  beforeEach(async () => {
    vbds = await serveVbds([MIB]);
    hosts = ["a", "b"].map((side) => hostWith(INSTALLED, side));
  });
  afterEach(async () => {
    for (const host of hosts) await host.destroy(ID);
    await vbds.close();
  });

  function hostWith(executable: string, side: string): QemuHypervisor {
    const { dir, guestSockets } = vbds;
    const host = { executable, acceleration: "tcg", kernelFolder: dir, extraArguments: false } as const;
    return new QemuHypervisor({ runDir: join(dir, side), host, qmp, guestSockets });
  }

  async function spec() {
    const config = withMachine("", { here: await machinesOf(INSTALLED), elsewhere: [] });
    const memoryBytes = SECTOR_GUEST_MEMORY_BYTES;
    return { id: ID, name: "guest", memoryBytes, config, vbds: vbds.vbds };
  }

  it("a domain is refused without KVM, with the version that it needs, and nothing is left running", async () => {
    const refusal = {
      code: "HYPERVISOR_PROCESS_FAILED",
      message: expect.stringContaining("without KVM, QEMU 9.0 or newer is needed"),
    };
    const domain = await spec();
    await expect(hosts[0]!.start(domain)).rejects.toMatchObject(refusal);
    await expect(hosts[0]!.tryOut(domain)).rejects.toMatchObject(refusal);
    expect(await hosts[0]!.status(ID)).toEqual({ state: "shutoff" });
  });

  it("a domain whose machine is too new for this host's QEMU is refused, with the command that changes it", async () => {
    const change = `sojourn set VM --config '{"machine":"pc-q35-`;
    const refusal = { detail: { reason: expect.stringContaining(change) } };
    await expect(hosts[0]!.tryOut({ ...(await spec()), config: "" })).rejects.toMatchObject(refusal);
  });

  it.skipIf(!isInstalled("cc"))(
    "a guest that writes nothing moves there and back, with all of its memory",
    async () => {
      const old = oldWithKvm();
      await movesThereAndBack([hostWith(old, "a"), hostWith(old, "b")]);
    },
  );

  it.skipIf(QEMU_EXECUTABLE === undefined || !isInstalled("cc"))(
    "such a guest moves to a newer QEMU and back, too",
    async () => {
      await movesThereAndBack([hostWith(oldWithKvm(), "a"), hostWith(QEMU_EXECUTABLE!, "b")]);
    },
  );

  function oldWithKvm(): string {
    const { folder, executable } = qemuAsWithKvm();
    onTestFinished(() => rm(folder, { recursive: true }));
    return executable;
  }

  async function movesThereAndBack([a, b]: readonly QemuHypervisor[]): Promise<void> {
    const domain = await spec();
    await a!.start(domain);
    for (const [source, target, from, to] of [
      [a!, b!, "a", "b"],
      [b!, a!, "b", "a"],
    ] as const) {
      const incoming = await target.migrateIn(domain);
      const outgoing = await source.migrateOut(ID);
      const pumped = (async () => {
        for await (const chunk of outgoing.stream) await incoming.write(chunk);
      })();
      await outgoing.freeze();
      await incoming.loaded(await outgoing.ended());
      expect(await memoryOf(to)).toBe(await memoryOf(from));
      await target.resume(ID);
      await outgoing.cancel();
      await pumped;
      await source.destroy(ID);
      expect(await target.status(ID)).toEqual({ state: "running" });
    }
  }

  /** Reads 256 KiB of the stopped guest's memory, which the firmware has filled. */
  async function memoryOf(side: string): Promise<string> {
    const { controlPath } = new DomainFolder({ runDir: join(vbds.dir, side), id: ID });
    const { client, release } = await qmp.acquire(controlPath);
    try {
      const lines = await client.execute("human-monitor-command", { "command-line": "xp /65536xw 0xc0000" });
      // The versions pad the addresses differently.
      return lines.replaceAll(/^0+/gm, "");
    } finally {
      release();
    }
  }
});
