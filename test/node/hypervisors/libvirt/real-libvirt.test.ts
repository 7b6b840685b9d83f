/** Tests the RPC client against one real libvirt, which locks disks with virtlockd. */

import { once } from "node:events";
import {
  constants,
  existsSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { finished } from "node:stream/promises";
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from "vitest";
import { agentOf } from "../../../../node/data/quiesce/guest-agent.ts";
import { type DomainSpec, type DomainState, isOff } from "../../../../node/hypervisors/hypervisor.ts";
import { LibvirtConnections } from "../../../../node/hypervisors/libvirt/connections.ts";
import { askStatus } from "../../../../node/hypervisors/libvirt/domain-state.ts";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { EarlierStays } from "../../../../node/hypervisors/libvirt/earlier-stays.ts";
import {
  Elsewhere,
  elsewhereFolder,
  HOOK_PATH,
  hookText,
} from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { FirmwareStates } from "../../../../node/hypervisors/libvirt/firmware-state.ts";
import { qemuProcessOf } from "../../../../node/hypervisors/libvirt/guest-process.ts";
import { differencesHere } from "../../../../node/hypervisors/libvirt/host-check.ts";
import { resourcesOf } from "../../../../node/hypervisors/libvirt/host-resources.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { LibvirtHypervisor } from "../../../../node/hypervisors/libvirt/libvirt-hypervisor.ts";
import { LibvirtOutgoingMemory } from "../../../../node/hypervisors/libvirt/outgoing-memory.ts";
import {
  encodeMessage,
  MESSAGE_TYPE,
  MessageSplitter,
} from "../../../../node/hypervisors/libvirt/rpc-protocol.ts";
import { connectSecondMonitor } from "../../../../node/hypervisors/libvirt/second-monitor.ts";
import { selfTest } from "../../../../node/hypervisors/libvirt/self-test.ts";
import { LibvirtSockets } from "../../../../node/hypervisors/libvirt/sockets.ts";
import { QemuOutgoingMemory } from "../../../../node/hypervisors/qemu/outgoing-memory.ts";
import { USUAL_RELEASES } from "../../../../testnet/hosts/libvirt/host-root.ts";
import { LibvirtHosts, libvirtLacks } from "../../../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";

const LACK = libvirtLacks();
const HOST = "alpha";
const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c004";
const UNKNOWN = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c005";
const NAME = "a': {b";
const DISK = "/var/lib/libvirt/images/guest.img";
const MACHINE = { type: "qemu", emulator: "/usr/bin/qemu-system-x86_64", machine: "q35" };
const XML = `<domain type='qemu'>
  <name>${NAME}</name><uuid>${UUID}</uuid><memory unit='MiB'>32</memory><vcpu>1</vcpu>
  <os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features>
  <devices>
    <emulator>${MACHINE.emulator}</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='${DISK}'/><target dev='vda' bus='virtio'/>
    </disk>
    <interface type='network'><source network='direct'/><model type='virtio'/><rom enabled='no'/></interface>
    <memballoon model='none'/><controller type='usb' model='none'/>
  </devices>
</domain>`;
const NETWORK =
  "<network><name>direct</name><forward mode='bridge'><interface dev='wire'/></forward><portgroup name='dmz'/></network>";

describe.skipIf(LACK !== undefined)(`a real libvirt${LACK ? ` (this machine lacks ${LACK})` : ""}`, () => {
  /** A link by which this machine and the host itself both reach the host's files. */
  const root = `/run/sojourn-${process.pid}-${HOST}`;
  const resumed: string[] = [];
  let folder: string;
  let hosts: LibvirtHosts;
  let libvirt: Libvirt;
  let qmp: LibvirtConnections;
  let hypervisor: LibvirtHypervisor;
  let sockets: LibvirtSockets;
  let vbds: NbdVbds;
  let spec: DomainSpec;

  beforeAll(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-real-"));
    hosts = await LibvirtHosts.start([HOST], USUAL_RELEASES, { locksDisks: true });
    symlinkSync(hosts.path(HOST, "/"), root);
    symlinkSync("/", hosts.path(HOST, root));
    writeFileSync(hosts.path(HOST, DISK), Buffer.alloc(1 << 20));
    writeFileSync(join(folder, "network.xml"), NETWORK);
    await hosts.runInNetwork(HOST, "ip", "link", "add", "wire", "up", "type", "veth");
    await hosts.virsh(HOST, `net-define ${join(folder, "network.xml")}; net-start direct`);
    libvirt = new Libvirt(hosts.socketFolder(HOST));
    await libvirt.define(XML);
    vbds = await serveVbds([1 << 20]);
    qmp = new LibvirtConnections(libvirt);
    sockets = new LibvirtSockets(libvirt, vbds.listen, root);
    hypervisor = new LibvirtHypervisor({
      libvirt,
      qmp,
      runDir: join(folder, "run"),
      host: { socketFolder: "", imageFolder: "" },
      sockets,
      elsewhere: new Elsewhere(folder),
      states: new FirmwareStates(folder, root),
      stays: new EarlierStays(folder),
      arriving: new Map(),
      disksOf: async () => spec.vbds.map(({ name, path = "" }) => ({ name, path })),
      onResume: (id) => resumed.push(id),
      endWindow: async () => undefined,
    });
    const config = JSON.stringify({ uuid: UUID, xml: XML, definition: XML });
    spec = {
      id: ID,
      name: "web",
      memoryBytes: 32 << 20,
      config,
      vbds: [{ ...vbds.vbds[0]!, name: "vda", path: DISK }],
    };
  }, 600_000);

  afterAll(async () => {
    libvirt?.close();
    await hosts?.stop();
    await vbds?.close();
    for (const path of [folder, root]) rmSync(path, { recursive: true, force: true });
  });

  /** virtlockd takes POSIX locks; QEMU's own are of another kind. */
  function isDiskLocked(): boolean {
    const { ino, dev } = statSync(hosts.path(HOST, DISK));
    const minor = ((dev & 0xff) | ((dev >> 12) & ~0xff)).toString(16).padStart(2, "0");
    return new RegExp(` POSIX .*:${minor}:${ino} `).test(readFileSync("/proc/locks", "utf8"));
  }

  function askAgent(): Promise<unknown> {
    const domain = { ...spec, hypervisor: "libvirt" };
    return agentOf(domain, { runDir: folder, libvirt }).ask("guest-info", 1_000);
  }

  it("describes the host and a domain that is off, and ends that without an error", async () => {
    const [own, qemus] = [await libvirt.version(), await libvirt.qemuVersion()];
    const said = await hosts.virsh(HOST, "version");
    expect(said).toContain(`library: libvirt ${own.major}.${own.minor}.`);
    expect(said).toContain(`hypervisor: QEMU ${qemus.major}.${qemus.minor}.`);
    expect(await libvirt.domains()).toEqual([{ name: NAME, uuid: UUID, id: -1 }]);
    expect([await libvirt.isNetworkActive("direct"), await libvirt.isNetworkActive("other")]).toEqual([
      true,
      false,
    ]);
    expect([await libvirt.hasNetworkFilter("other"), await libvirt.hasSecret(UNKNOWN)]).toEqual([
      false,
      false,
    ]);
    for (const uuid of [UUID, UNKNOWN]) {
      await libvirt.destroy(uuid);
      expect(await askStatus(libvirt, uuid)).toEqual({ state: "shutoff" });
      await expect(qmp.acquire(uuid)).rejects.toMatchObject({ detail: { isAbsent: true } });
    }
    await expect(askAgent()).rejects.toMatchObject({ isOff: true });
  });

  it("says whether it would accept a definition, and changes nothing; knows a network's port groups", async () => {
    await libvirt.tryDefinition(XML);
    const withDevice = (device: string) => libvirt.tryDefinition(XML.replace("</devices>", `${device}$&`));
    await expect(withDevice("<watchdog model='future'/>")).rejects.toThrow("future");
    // This one parses, and fails only in the validation.
    await expect(
      withDevice("<input type='passthrough' bus='usb'><source evdev='/dev/null'/></input>"),
    ).rejects.toThrow();
    expect(await libvirt.domains()).toEqual([{ name: NAME, uuid: UUID, id: -1 }]);
    const groups = ["dmz", "other"].map((name) => libvirt.hasPortGroup("direct", name));
    expect(await Promise.all(groups)).toEqual([true, false]);
  });

  it("answers a keep-alive ping", async () => {
    const socket = connect(hosts.socketPath(HOST));
    onTestFinished(() => void socket.destroy());
    socket.write(
      encodeMessage({ procedure: "KEEPALIVE_PING", type: MESSAGE_TYPE.event, serial: 0, status: 0 }, []),
    );
    const [chunk] = await once(socket, "data");
    expect(new MessageSplitter().push(chunk)).toMatchObject([{ procedure: "KEEPALIVE_PONG" }]);
  });

  it.each([
    ["qemu64", false],
    ["Icelake-Server", true],
    ["a-model-of-the-future", true],
  ])("knows whether a guest on the processor %s is refused", async (model, isFatal) => {
    const cpu = `<cpu mode='custom' match='exact'><model>${model}</model></cpu>`;
    const resources = { next: resourcesOf(readDomain(XML)) };
    const needs = JSON.stringify({ machine: MACHINE, cpu, isHostsCpu: true, hasGenid: false, resources });
    const host = {
      libvirt,
      elsewhere: new Elsewhere(folder),
      stays: new EarlierStays(folder),
      imageFolder: "",
    };
    const differences = await differencesHere(host, spec.config, needs);
    expect(differences.some((difference) => difference.isFatal)).toBe(isFatal);
  });

  it("brings macvtap up and locks the disk when Sojourn starts the domain", async () => {
    await hypervisor.start(spec);
    expect(await hosts.runInNetwork(HOST, "ip", "link", "show", "up", "type", "macvtap")).toContain(
      "macvtap0",
    );
    expect(isDiskLocked()).toBe(true);
  });

  it("does not take a paused guest for ended, and locks its disk again when Sojourn resumes it", async () => {
    await expect(askAgent()).rejects.toMatchObject({
      remedy: expect.stringContaining("org.qemu.guest_agent.0"),
    });
    await hypervisor.suspend(ID);
    await expect(askAgent()).rejects.toMatchObject({ message: "its guest is paused", isOff: false });
    expect([await libvirt.domains({ onlyPaused: true }), isDiskLocked()]).toMatchObject([
      [{ uuid: UUID }],
      false,
    ]);
    // A boot is not the end of a pause, so only this resume makes the daemon set the guest's clock.
    expect(resumed).toEqual([]);
    await hypervisor.resume(ID);
    expect(isDiskLocked()).toBe(true);
    await expect.poll(() => resumed).toEqual([ID]);
  });

  it("locks the disk again when a migration that has stopped the guest is given up", async () => {
    const { client, release } = await qmp.acquire(UUID);
    onTestFinished(release);
    const stopped = client.nextEvent("STOP");
    // With `isRunning: false`, QEMU waits before the switchover. On a cancel it resumes the guest by itself.
    const options = { isRunning: false, openStream: () => sockets.openStream(UUID) };
    const nothing = async (): Promise<void> => undefined;
    const parts = {
      uuid: UUID,
      client,
      leaves: nothing,
      stays: nothing,
      frozen: { watch: nothing, release: nothing },
    };
    let reading: Promise<void> | undefined;
    // libvirt may report the stop before it passes on the answer to `migrate`.
    const memory = await LibvirtOutgoingMemory.begin(async () => {
      const begun = await QemuOutgoingMemory.begin(client, options);
      reading = finished(Readable.from(begun.stream).resume());
      await stopped;
      return begun;
    }, parts);
    await memory.cancel({ mayRun: true });
    await reading;
    expect([await hypervisor.status(ID), isDiskLocked()]).toEqual([{ state: "running" }, true]);
  });

  it("misses no event right after connecting", async () => {
    for (let round = 0; round < 20; round++) {
      const { client, release } = await new LibvirtConnections(libvirt).acquire(UUID);
      const stopped = client.nextEvent("STOP");
      await client.execute("stop");
      expect(await stopped).toMatchObject({ timestampMs: expect.closeTo(Date.now(), -6) });
      await client.execute("cont");
      release();
    }
  });

  it("is waited for while it restarts under a guest, and reports events again", async () => {
    const before = await qmp.acquire(UUID);
    const lost = new Promise((resolve) => before.client.onLoss(resolve));
    await hosts.killLibvirt(HOST);
    await lost;
    const [status, suspended] = [hypervisor.status(ID), hypervisor.suspend(ID)];
    await hosts.startLibvirt(HOST);
    expect(await status).not.toHaveProperty("isSilent");
    await suspended;
    const { client } = await qmp.acquire(UUID);
    const running = client.nextEvent("RESUME");
    await hypervisor.resume(ID);
    await running;
    expect([await hypervisor.status(ID), isDiskLocked()]).toEqual([{ state: "running" }, true]);
  });

  it("closes the monitor when QEMU is killed", async () => {
    const { client } = await qmp.acquire(UUID);
    const lost = new Promise((resolve) => client.onLoss(resolve));
    process.kill(
      Number(readFileSync(hosts.path(HOST, `/run/libvirt/qemu/${NAME.replace("'", "&apos;")}.pid`), "utf8")),
      "SIGKILL",
    );
    await lost;
    expect(await hypervisor.status(ID)).toEqual({
      state: "crashed",
      detail: "libvirt says: shut off (crashed)",
    });
  });

  it("is never told to destroy a domain during its restore, which can crash it", async () => {
    const destroy = libvirt.destroy.bind(libvirt);
    const states: DomainState[] = [];
    libvirt.destroy = async (uuid) => {
      states.push((await askStatus(libvirt, uuid)).state);
      return destroy(uuid);
    };
    await (await hypervisor.migrateIn(spec)).discard();
    await hypervisor.migrateIn(spec);
    await hypervisor.destroy(ID);
    expect(states.filter((state) => !isOff(state))).toEqual([]);
    expect(await askStatus(libvirt, UUID)).not.toHaveProperty("isSilent");
  });

  it.each([
    ["a pipe", XML],
    ["a tunnel", XML.replace("<vcpu>", "<genid/><vcpu>")],
  ])(
    "connects a disk before the memory comes through %s, with a monitor that is root's alone",
    async (_way, machine) => {
      await hypervisor.migrateIn({
        ...spec,
        config: JSON.stringify({ uuid: UUID, xml: machine, definition: XML }),
      });
      onTestFinished(() => hypervisor.destroy(ID));
      const { pid } = qemuProcessOf(libvirt.socketFolder, UUID)!;
      const xml = await libvirt.xml(UUID, { isMigratable: true });
      expect(await hosts.virsh(HOST, "dumpxml", UUID)).toContain("sojourn-monitor");
      expect(xml).not.toMatch(/xmlns:qemu|<qemu:/);
      const log = readFileSync(hosts.path(HOST, `/var/log/libvirt/qemu/${NAME}.log`), "utf8");
      const [, terminal] = [...log.matchAll(/redirected to (\S+) \(label sojourn-monitor/g)].at(-1)!;
      expect(statSync(terminal!)).toMatchObject({ uid: 0, mode: constants.S_IFCHR | 0o600 });
      const monitor = await connectSecondMonitor(pid, xml);
      const [device] = await monitor.execute("query-block").finally(() => monitor.close());
      expect(device!.inserted!.file).toContain(spec.vbds[0]!.exportName);
    },
  );

  it("passes the test of `setup` only with the hook, and keeps nothing of its VM", async () => {
    const host = { libvirt, root, dataDir: join(folder, "tested"), imageFolder: "/var/lib/libvirt/images" };
    await expect(selfTest(host)).rejects.toThrow("has started a VM that the hook forbids");
    writeFileSync(hosts.path(HOST, HOOK_PATH), hookText(host.dataDir, ""), { mode: 0o755 });
    hosts.reload(HOST);
    await selfTest(host);
    expect((await libvirt.domains()).map(({ uuid }) => uuid)).toEqual([UUID]);
    expect(readdirSync(hosts.path(HOST, host.imageFolder))).toEqual(["guest.img"]);
    expect(existsSync(elsewhereFolder(host.dataDir))).toBe(false);
  });
});
