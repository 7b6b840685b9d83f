import { spawn } from "node:child_process";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import type { DomainSpec, Hypervisor } from "../../../node/hypervisors/hypervisor.ts";
import { startTimeOf } from "../../../node/system/process-start.ts";
import { WasmHypervisor } from "../../../node/test-guest/wasm-hypervisor.ts";
import { describeHypervisor } from "../../contract/hypervisor.contract.ts";
import { type NbdVbds, serveVbds } from "./nbd-vbds.ts";

const MIB = 2 ** 20;
const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";

function specOf(vbds: NbdVbds, config: Record<string, unknown> = {}): DomainSpec {
  const settings = { workload: "web", seed: 7, fillBytes: MIB, touchedMemoryBytes: 2 * MIB, ...config };
  return { id: ID, name: "guest", memoryBytes: 16 * MIB, config: JSON.stringify(settings), vbds: vbds.vbds };
}

async function processId(hypervisor: Hypervisor): Promise<number> {
  return Number((await hypervisor.inspect(ID)).pid);
}

/** The size of the first disk, as the guest sees it. */
async function firstDiskBytes(hypervisor: Hypervisor): Promise<number> {
  const { vbds } = (await hypervisor.inspect(ID)) as { vbds: { sizeBytes: number }[] };
  return vbds[0]!.sizeBytes;
}

describeHypervisor("wasm", async () => {
  const vbds = await serveVbds([8 * MIB, 3 * MIB + 512]);
  const spec = specOf(vbds, { opsPerSecond: 1000 });
  return {
    spec,
    open: (host) => new WasmHypervisor({ runDir: join(vbds.dir, host) }),
    works: () => vbds.stores[0]!.further(20),
    requests: () => vbds.stores.reduce((sum, store) => sum + store.requests, 0),
    faults: async (hypervisor) => {
      const { ok, blocksChecked, pagesChecked, errors } = await (hypervisor as WasmHypervisor).verify(
        spec.id,
      );
      expect(blocksChecked).toBeGreaterThan(0);
      expect(pagesChecked).toBeGreaterThan(0);
      expect(ok).toBe(errors.length === 0);
      return errors;
    },
    kill: async (hypervisor) => {
      const pid = await processId(hypervisor);
      process.kill(pid, "SIGKILL");
      await gone(pid);
    },
    incidents: {
      "a disk grows": async (hypervisor) => {
        const before = await firstDiskBytes(hypervisor);
        vbds.grow(MIB);
        await hypervisor.resizeVbds!(ID, vbds.vbds);
        return (await firstDiskBytes(hypervisor)) - before;
      },
    },
    close: () => vbds.close(),
  };
});

describe("while a host runs a test guest", () => {
  let vbds: NbdVbds;
  let source: WasmHypervisor;
  let target: WasmHypervisor;

  beforeEach(async () => {
    vbds = await serveVbds([8 * MIB, 4 * MIB]);
    source = new WasmHypervisor({ runDir: join(vbds.dir, "a") });
    target = new WasmHypervisor({ runDir: join(vbds.dir, "b") });
  });

  afterEach(async () => {
    await source.destroy(ID);
    await target.destroy(ID);
    await vbds.close();
  });

  async function move(spec: DomainSpec): Promise<void> {
    const incoming = await target.migrateIn(spec);
    const outgoing = await source.migrateOut(ID);
    const pumped = (async () => {
      for await (const chunk of outgoing.stream) await incoming.write(chunk);
    })();
    await new Promise<void>((resolve) => outgoing.onPass((round) => round.converged && resolve()));
    await outgoing.freeze();
    await incoming.loaded(await outgoing.ended());
    await target.resume(ID);
    await outgoing.cancel();
    await pumped;
    await source.destroy(ID);
    [source, target] = [target, source];
  }

  it.each(["idle", "web", "video", "diabolical"])(
    "a test guest under the workload %s finds no error after two migrations",
    async (workload) => {
      const spec = specOf(vbds, { workload, opsPerSecond: workload === "diabolical" ? "unlimited" : 500 });
      await source.start(spec);
      await vbds.stores[0]!.further(100);
      await move(spec);
      await vbds.stores[0]!.further(50);
      await move(spec);
      const { ok, errors, blocksChecked } = await source.verify(ID);
      expect({ ok, errors }).toEqual({ ok: true, errors: [] });
      // The guest has filled 1 MiB on each of its two disks, so it must check at least 400 blocks.
      expect(blocksChecked).toBeGreaterThanOrEqual(400);
    },
  );

  it("an incoming test guest is known to be lost as soon as its process is killed", async () => {
    const incoming = await target.migrateIn(specOf(vbds));
    expect(incoming.isLost?.()).toBe(false);
    const pid = await processId(target);
    process.kill(pid, "SIGKILL");
    // Wait without giving the event loop a turn. Otherwise the sockets would report the end of the process, which is
    // not tested here.
    while (startTimeOf(pid) !== undefined);
    expect(incoming.isLost?.()).toBe(true);
  });

  it("a test guest reports a block that another program has changed", async () => {
    await source.start(specOf(vbds, { workload: "idle", opsPerSecond: 0 }));
    // Wait until the guest has written all 16 chunks of the second disk.
    await vbds.stores[1]!.further(16);
    await source.verify(ID);
    const block = Buffer.alloc(4096);
    await vbds.stores[0]!.read(40_960, block);
    block[700]! ^= 1;
    await vbds.stores[0]!.write(40_960, block);
    const { ok, errors } = await source.verify(ID);
    expect(ok).toBe(false);
    expect(errors).toHaveLength(1);
    expect(errors[0]).toMatch(/^verify: disk 0 block 10 sector 81: expected write 1 of disk 0 sector 81/);
    const status = await source.status(ID);
    expect(status).toMatchObject({ state: "running", detail: expect.stringContaining("errors: 1") });
  });

  it("a test guest reads a user's image all the time, never writes to it, and notices a change", async () => {
    const image = vbds.stores[1]!;
    const data = Buffer.alloc(4 * MIB);
    for (let i = 0; i < data.length; i += 4) data.writeUInt32LE(Math.imul(i, 2654435761) >>> 0, i);
    await image.write(0, data);
    const spec = specOf(vbds, { imageVbds: ["xvdb"], imageOpsPerSecond: "unlimited" });
    await source.start(spec);
    // Wait for more than three passes over the image; one pass takes 64 reads.
    await image.further(200);
    await move(spec);
    await image.further(200);
    const { ok, blocksChecked } = await source.verify(ID);
    expect(ok).toBe(true);
    expect(blocksChecked).toBeGreaterThanOrEqual(1024);
    const after = Buffer.alloc(data.length);
    await image.read(0, after);
    expect(after.equals(data)).toBe(true);
    await image.write(MIB, Buffer.from("somebody else was here"));
    const found = await source.verify(ID);
    expect(found.ok).toBe(false);
    expect(found.errors[0]).toMatch(/^image: disk 1 block 256 /);
  });

  it("a test guest loses nothing when the NBD server of its disks restarts", async () => {
    await source.start(specOf(vbds, { workload: "diabolical" }));
    await vbds.stores[0]!.further(100);
    for (let i = 0; i < 3; i++) {
      await vbds.restart();
      await vbds.stores[0]!.further(100);
    }
    const { ok, errors } = await source.verify(ID);
    expect({ ok, errors }).toEqual({ ok: true, errors: [] });
    expect((await source.inspect(ID)).errors).toBe(0);
  });

  it("a suspended test guest can migrate, and then runs on when it is resumed", async () => {
    const spec = specOf(vbds);
    await source.start(spec);
    await vbds.stores[0]!.further(50);
    await source.suspend(ID);
    await move(spec);
    await vbds.stores[0]!.further(20);
    expect((await source.verify(ID)).ok).toBe(true);
  });

  it("`verify` ends with an error if a migration interrupts it, and works again at the destination", async () => {
    const spec = specOf(vbds);
    await source.start(spec);
    await vbds.stores[0]!.further(50);
    const asked = source.verify(ID).catch((error: { code: string }) => error.code);
    await move(spec);
    const answer = await asked;
    if (typeof answer === "string") expect(answer).toBe("HYPERVISOR_PROCESS_FAILED");
    expect((await source.verify(ID)).ok).toBe(true);
  });

  it("a test guest with unknown settings or impossible memory is refused", async () => {
    const bad = { code: "HYPERVISOR_BAD_SPEC" };
    await expect(source.start(specOf(vbds, { speed: 9 }))).rejects.toMatchObject(bad);
    await expect(source.start(specOf(vbds, { imageVbds: ["xvdz"] }))).rejects.toMatchObject(bad);
    await expect(source.start({ ...specOf(vbds), memoryBytes: 16 * MIB + 1 })).rejects.toMatchObject(bad);
    await expect(source.start({ ...specOf(vbds), id: "../escape" })).rejects.toMatchObject(bad);
  });

  it("a test guest with more memory than its host allows is refused, and the error names the setting", async () => {
    const small = new WasmHypervisor({ runDir: join(vbds.dir, "c"), memoryMaxBytes: 8 * MIB });
    const refused = {
      code: "HYPERVISOR_BAD_SPEC",
      detail: { field: "memoryBytes", reason: expect.stringContaining("wasm.memoryMaxBytes") },
    };
    await expect(small.start(specOf(vbds))).rejects.toMatchObject(refused);
    await expect(small.migrateIn(specOf(vbds))).rejects.toMatchObject(refused);
    small.check({ ...specOf(vbds), memoryBytes: 8 * MIB });
  });

  it("an incoming test guest ends if its daemon dies before all of it has arrived", async () => {
    const module = new URL("../../../node/test-guest/wasm-hypervisor.ts", import.meta.url).href;
    const script = `
      const { WasmHypervisor } = await import(${JSON.stringify(module)});
      const hypervisor = new WasmHypervisor({ runDir: ${JSON.stringify(join(vbds.dir, "b"))} });
      const incoming = await hypervisor.migrateIn(${JSON.stringify(specOf(vbds))});
      process.stdout.write(String((await hypervisor.inspect(${JSON.stringify(ID)})).pid));
      process.kill(process.pid, "SIGKILL");`;
    const daemon = spawn(process.execPath, ["--input-type=module", "-e", script], {
      stdio: ["ignore", "pipe", "inherit"],
    });
    let pid = "";
    for await (const text of daemon.stdout.setEncoding("utf8")) pid += text;
    await gone(Number(pid));
    expect(await target.status(ID)).toEqual({ state: "shutoff" });
  });

  it("a test guest can be suspended while its NBD server does not answer, and loses no request", async () => {
    await source.start(specOf(vbds, { workload: "diabolical" }));
    await vbds.stores[0]!.further(100);
    vbds.stores[0]!.hold();
    await vbds.stores[0]!.held();
    await source.suspend(ID);
    const { requests } = (await source.inspect(ID)) as { requests: { issued: number } };
    expect(requests.issued).toBeGreaterThan(0);
    vbds.stores[0]!.release();
    await source.resume(ID);
    await vbds.stores[0]!.further(100);
    const { ok, errors } = await source.verify(ID);
    expect({ ok, errors }).toEqual({ ok: true, errors: [] });
  });
});

/** Waits until a killed process has disappeared. Its parent removes it in a later turn of the event loop. */
async function gone(pid: number): Promise<void> {
  for (;;) {
    try {
      process.kill(pid, 0);
    } catch {
      return;
    }
    await new Promise((resolve) => setImmediate(resolve));
  }
}
