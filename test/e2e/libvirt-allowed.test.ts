/**
 * Tries the allow-list and the generation ID with two real libvirts, on machines that have many settings each. Each test
 * continues from the state in which the previous one ended. `DEBIAN=sid` takes the libvirt of another release.
 */

import { randomUUID } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { USUAL_RELEASES } from "../../testnet/hosts/libvirt/host-root.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { stallAt } from "./libvirt-disk-stage.ts";

const LACK = libvirtLacks();
const MACHINES = join(import.meta.dirname, "../node/hypervisors/libvirt/machines");
const BACKUP = "/var/tmp/backup";

describe.skipIf(LACK !== undefined)(`machines with many settings${LACK ? ` (lacks ${LACK})` : ""}`, () => {
  let libvirt: LibvirtHosts;
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  const generationIds: string[] = [];

  const sojourn = (host: ClusterHost, ...args: string[]): Promise<string> =>
    libvirt.run(host.name, ...commandLine([...args, "--address", host.socketPath]));
  const virsh = ({ name }: ClusterHost, ...words: string[]): Promise<string> => libvirt.virsh(name, ...words);
  const generationId = (host: ClusterHost, name = "running"): Promise<string> =>
    virsh(host, "qemu-monitor-command", name, "--hmp", "info vm-generation-id");

  async function expectNewGenerationId(host: ClusterHost, name?: string): Promise<void> {
    const id = await generationId(host, name);
    expect(id).toMatch(/^[\da-f-]{36}$/);
    expect(generationIds).not.toContain(id);
    generationIds.push(id);
  }

  /** Defines a machine on alpha. Each of its disks is filled with its own path. */
  async function define(name: string): Promise<void> {
    const xml = readFileSync(join(MACHINES, `${name}.xml`), "utf8");
    for (const [path] of xml.matchAll(/\/var\/lib\/libvirt\/images\/[^']+/g))
      writeFileSync(libvirt.path("alpha", path), Buffer.alloc(4 << 20, path));
    writeFileSync(libvirt.path("alpha", "/var/tmp/vm.xml"), xml);
    await virsh(alpha, "define", "/var/tmp/vm.xml");
  }

  /** Leaves out the files, which each host chooses. Sorts the lines, because libvirt reorders controllers. */
  async function definitionOn(host: ClusterHost, name: string): Promise<string> {
    const xml = await virsh(host, "dumpxml", name, "--inactive", "--security-info");
    return xml
      .replaceAll(/\/var\/lib\/libvirt\/[^'<]+|\s*<nvram.*/g, "")
      .split("\n")
      .sort()
      .join("\n");
  }

  async function expectToMove(name: string): Promise<void> {
    const definition = await definitionOn(alpha, name);
    await sojourn(alpha, "create", "--from-libvirt", name);
    await sojourn(alpha, "migrate", name, "beta");
    await expect.poll(() => virsh(beta, "list", "--all", "--persistent", "--name")).toContain(name);
    expect(await definitionOn(beta, name)).toBe(definition);
  }

  async function readOnlyDisk(host: ClusterHost, name: string): Promise<string> {
    const [, path = ""] = /vdb +(\S+)/.exec(await virsh(host, "domblklist", name)) ?? [];
    return readFileSync(libvirt.path(host.name, path), "latin1").slice(0, 100);
  }

  beforeAll(async () => {
    libvirt = await LibvirtHosts.start(["alpha", "beta"]);
    const config = { faults: true, migration: { networksAllowed: ["bridge:lo", "user"] } };
    cluster = await Cluster.start({ names: ["alpha", "beta"], place: (name) => libvirt.place(name), config });
    [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    for (const { name, dataDir } of cluster.hosts) {
      await libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
      libvirt.reload(name);
    }
  });

  afterAll(async () => {
    await cluster?.stop();
    await libvirt?.stop();
  });

  it("a machine that is off arrives with all its settings", async () => {
    await define("defined");
    await expectToMove("defined");
  });

  it.runIf(USUAL_RELEASES === "sid")(
    "a machine with a <varstore> and other new settings arrives with them",
    async () => {
      // Debian has no template for these variables yet.
      for (const { name } of cluster.hosts)
        writeFileSync(libvirt.path(name, "/usr/share/ovmf/vars.json"), '{"version":2,"variables":[]}');
      await define("newest");
      await virsh(alpha, "start", "newest");
      await expectToMove("newest");
      expect(await virsh(beta, "dumpxml", "newest")).toMatch(/<varstore .*sojourn-.*device='virtio-vga'/s);
      await virsh(beta, "destroy", "newest");
      await sojourn(beta, "migrate", "newest", "alpha");
      for (const command of ["start", "destroy"]) await virsh(alpha, command, "newest");
    },
  );

  it("a running machine arrives with all its settings, its read-only disk and its generation ID", async () => {
    await define("running");
    await virsh(alpha, "start", "running");
    await expectNewGenerationId(alpha);
    await expectToMove("running");
    expect(await virsh(beta, "domstate", "running")).toBe("running");
    expect(await generationId(beta)).toBe(generationIds[0]);
    expect(await readOnlyDisk(beta, "running")).toContain("read-only.img");
  });

  // A generation ID makes libvirt use its tunnel, after which QEMU leaves the disks inactive until the guest runs.
  it("a machine that is paused during the copy arrives paused, moves on so, and `virsh` resumes it", async () => {
    const copy = await stallAt(beta, "source-memory-copy");
    const moved = beta.call("migrate", { domain: "running", to: "alpha" });
    await copy.reached();
    await virsh(beta, "suspend", "running");
    await copy.release();
    await moved;
    expect(await virsh(alpha, "domstate", "running")).toBe("paused");
    await expect.poll(() => virsh(alpha, "list", "--persistent", "--name")).toContain("running");

    await alpha.call("migrate", { domain: "running", to: "beta" });
    expect(await virsh(beta, "domstate", "running")).toBe("paused");
    await virsh(beta, "resume", "running");
    const stateOnAlpha = async (): Promise<unknown> =>
      (await alpha.call("list", {})).find(({ name }) => name === "running")?.state;
    await expect.poll(stateOnAlpha).toBe("running");
    expect(await generationId(beta)).toBe(generationIds[0]);
  });

  it("`plan` and `migrate` refuse a running machine with a boot ROM of another size, or a blocker in QEMU", async () => {
    const monitor = (line: string): Promise<string> =>
      virsh(alpha, "qemu-monitor-command", "small", "--hmp", line);
    const rom = "/var/lib/libvirt/images/card.rom";
    writeFileSync(libvirt.path("alpha", rom), Buffer.alloc(4096));
    writeFileSync(libvirt.path("beta", rom), Buffer.alloc(8192));
    const xml = `<domain type='qemu'><name>small</name><memory unit='MiB'>32</memory>
      <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
      <devices><disk type='file' device='disk'><driver name='qemu' type='raw'/>
        <source file='${rom}.img'/><target dev='vda' bus='virtio'/></disk></devices></domain>`;
    writeFileSync(libvirt.path("alpha", `${rom}.img`), Buffer.alloc(1 << 20));
    writeFileSync(libvirt.path("alpha", "/var/tmp/vm.xml"), xml);
    await virsh(alpha, "define /var/tmp/vm.xml; start small");
    await sojourn(alpha, "create", "--from-libvirt", "small");
    const move = { domain: "small", to: "beta" };

    expect(await monitor(`device_add virtio-rng-pci,romfile=${rom}`)).toBe("");
    expect(await alpha.call("plan", { domain: "small" })).toMatchObject([
      { differences: [{ text: expect.stringContaining(`boot ROM ${rom}`), isFatal: true }] },
    ]);
    await expect(alpha.call("migrate", move)).rejects.toMatchObject({ code: "HOST_UNFIT" });

    writeFileSync(libvirt.path("beta", rom), Buffer.alloc(4096));
    expect(await monitor("object_add memory-backend-ram,id=shared,size=1M")).toBe("");
    expect(await monitor("device_add ivshmem-plain,memdev=shared,master=off")).toBe("");
    await expect(alpha.call("plan", { domain: "small" })).rejects.toThrow(/cannot be migrated.*ivshmem/);
    await expect(alpha.call("migrate", move)).rejects.toThrow(/says that it cannot be migrated.*ivshmem/);
    await virsh(alpha, "destroy", "small");
  });

  it("a restore gives the guest a new generation ID, and so does its undo", async () => {
    await sojourn(beta, "backup", "running", "--to", BACKUP);
    const said = await sojourn(beta, "restore", "running", "--from", BACKUP, "--yes", "--force");
    await virsh(beta, "start", "running");
    await expectNewGenerationId(beta);
    const [, undo = ""] = /`sojourn (restore [^`]+)`/.exec(said) ?? [];
    await sojourn(beta, ...undo.split(" "), "--yes", "--force");
    await sojourn(beta, "start", "running");
    await expectNewGenerationId(beta);
  });

  it("a VM that is restored under a new name has its own generation ID, and the read-only disk", async () => {
    expect(await libvirt.run("beta", "grep", "-rlF", "read-only.img/var", BACKUP)).not.toBe("");
    await sojourn(beta, "restore", "running", "--as", "clone", "--from", BACKUP);
    await virsh(beta, "start", "clone");
    await expectNewGenerationId(beta, "clone");
    expect(await readOnlyDisk(beta, "clone")).toContain("read-only.img");
    await virsh(beta, "destroy", "clone");
  });

  it("a test boot and an adoption give the guest a new generation ID", async () => {
    await sojourn(beta, "protect", "running", "--on", "alpha", "--every", "1h");
    await expect.poll(async () => (await beta.call("points", { domain: "running" }))[0]?.point).toBeDefined();
    const [id, started] = [randomUUID(), Promise.withResolvers<unknown>()];
    const trial = alpha.call("try", { id, domain: "running" }, { onEvent: started.resolve });
    await Promise.race([started.promise, trial]);
    await expectNewGenerationId(alpha, await virsh(alpha, "list", "--name"));
    await Promise.all([alpha.call("end-try", { id }), trial]);

    await beta.kill9();
    await virsh(beta, "destroy", "running");
    await sojourn(alpha, "recover", "running", "--adopt", "--reason", "beta is lost");
    await expectNewGenerationId(alpha);
  });
});
