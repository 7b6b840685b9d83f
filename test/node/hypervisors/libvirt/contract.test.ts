/** Runs the tests that every hypervisor adapter must pass, between two real libvirt hosts. */

import { type ChildProcess, spawn } from "node:child_process";
import {
  chmodSync,
  existsSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe } from "vitest";
import type { Hypervisor } from "../../../../node/hypervisors/hypervisor.ts";
import { LibvirtConnections } from "../../../../node/hypervisors/libvirt/connections.ts";
import { EarlierStays } from "../../../../node/hypervisors/libvirt/earlier-stays.ts";
import { Elsewhere, HOOK_PATH, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { FirmwareStates } from "../../../../node/hypervisors/libvirt/firmware-state.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { LibvirtHypervisor } from "../../../../node/hypervisors/libvirt/libvirt-hypervisor.ts";
import type { RpcConnection } from "../../../../node/hypervisors/libvirt/rpc-connection.ts";
import { LibvirtSockets } from "../../../../node/hypervisors/libvirt/sockets.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { LibvirtHosts, libvirtLacks } from "../../../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { describeHypervisor } from "../../../contract/hypervisor.contract.ts";
import { variants } from "../../../seeded.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";
import { bootSector, HAS_ASSEMBLER, SECTOR_GUEST_MEMORY_BYTES } from "../qemu/sector-guest.ts";

const LACK = HAS_ASSEMBLER ? libvirtLacks() : "as and ld";
const SIDES = ["source", "target"] as const;
const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c003";
const DISK = "/var/lib/libvirt/images/guest.img";
const DISK_BYTES = 1 << 20;
const XML = `<domain type='qemu'>
  <name>guest</name><uuid>${UUID}</uuid><memory unit='b'>${SECTOR_GUEST_MEMORY_BYTES}</memory><vcpu>1</vcpu>
  <os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='${DISK}'/><target dev='vda' bus='virtio'/>
    </disk>
    <serial type='pty'/><memballoon model='none'/><controller type='usb' model='none'/>
  </devices>
</domain>`;

let folder: string;
let libvirt: LibvirtHosts;
let xml: string;

/** A link by which this machine and the host itself both reach the host's files. */
const rootOf = (side: string): string => `/run/sojourn-${process.pid}-${side}`;

/** The libvirt client of one daemon. Its monitors and events end with that daemon; the suite still uses its other calls. */
class MortalLibvirt extends Libvirt {
  readonly #opened: RpcConnection[] = [];
  #isDead = false;

  override async connect(): Promise<RpcConnection> {
    const connection = await super.connect();
    this.#opened.push(connection);
    if (this.#isDead) connection.close();
    return connection;
  }

  die(): void {
    this.#isDead = true;
    for (const connection of this.#opened) connection.close();
  }
}

/** An adapter whose guest's console is read from before the guest goes on: a terminal without a reader loses its text. */
class Heard extends LibvirtHypervisor {
  side = "";
  said = "";
  reader: ChildProcess | undefined;
  #device = "";

  async listen(): Promise<string> {
    const device = await libvirt.virsh(this.side, "ttyconsole", "guest");
    if (this.reader?.exitCode === null && device === this.#device) return device;
    this.#device = device;
    this.reader = spawn("sh", ["-c", 'stty -F "$0" raw -echo; exec cat "$0"', device]);
    this.reader.stdout!.on("data", (data) => (this.said += data));
    return device;
  }

  override async resume(id: string): Promise<void> {
    if ((await this.status(id)).state === "suspended") await this.listen();
    await super.resume(id);
  }

  /** Waits until the guest has printed this sign so many more times. */
  async prints(sign: string, times: number, typed = ""): Promise<void> {
    const device = await this.listen();
    const count = (): number => this.said.split(sign).length;
    const before = count();
    writeFileSync(device, typed);
    await until(`the guest prints ${sign}`, () => count() >= before + times || undefined);
  }
}

function adapter(side: string, listen: NbdVbds["listen"], client: Libvirt): Heard {
  const dataDir = join(folder, side);
  const hypervisor = new Heard({
    libvirt: client,
    disksOf: async () => [{ name: "vda", path: DISK }],
    runDir: join(dataDir, "run"),
    host: { socketFolder: "", imageFolder: "" },
    qmp: new LibvirtConnections(client),
    sockets: new LibvirtSockets(client, listen, rootOf(side)),
    elsewhere: new Elsewhere(dataDir),
    states: new FirmwareStates(dataDir, rootOf(side)),
    stays: new EarlierStays(dataDir),
    arriving: new Map(),
    endWindow: async () => undefined,
  });
  return Object.assign(hypervisor, { side });
}

// A VM with a generation ID is received in another way.
describe.skipIf(LACK !== undefined).each(
  variants([
    ["a pipe", XML],
    ["a tunnel", XML.replace("<vcpu>", "<genid/><vcpu>")],
  ]),
)(`with a real libvirt and %s${LACK ? ` (this machine lacks ${LACK})` : ""}`, (_way, machine) => {
  beforeAll(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-contract-"));
    libvirt = await LibvirtHosts.start(SIDES);
    for (const side of SIDES) {
      symlinkSync(libvirt.path(side, "/"), rootOf(side));
      symlinkSync("/", libvirt.path(side, rootOf(side)));
      writeFileSync(libvirt.path(side, HOOK_PATH), hookText(join(folder, side), ""), { mode: 0o755 });
      writeFileSync(libvirt.path(side, DISK), Buffer.alloc(DISK_BYTES));
      chmodSync(libvirt.path(side, DISK), 0o666);
      libvirt.reload(side);
    }
    writeFileSync(join(folder, "guest.xml"), machine);
    await libvirt.virsh("source", "define", join(folder, "guest.xml"));
    xml = await libvirt.virsh("source", "dumpxml", "guest");
  });

  afterAll(async () => {
    await libvirt?.stop();
    for (const path of [folder, ...SIDES.map(rootOf)]) rmSync(path, { recursive: true, force: true });
  });

  describeHypervisor("libvirt", async () => {
    const vbds = await serveVbds([DISK_BYTES]);
    await vbds.stores[0]!.write(0, await bootSector({ isBusy: true }));
    const opened: { hypervisor: Heard; client: MortalLibvirt }[] = [];
    // A daemon's sockets end with it. Here one server outlives all adapters.
    const listen = async (path: string): Promise<unknown> => existsSync(path) || vbds.listen(path);
    const heard = (hypervisor: Hypervisor): Heard => hypervisor as Heard;
    return {
      spec: {
        id: "6f9619ff-8b86-4d01-b42d-00c04fc964ff",
        name: "guest",
        memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
        config: JSON.stringify({ uuid: UUID, xml, definition: xml }),
        vbds: [{ ...vbds.vbds[0]!, name: "vda", path: DISK }],
      },
      open: (side) => {
        for (const earlier of opened) if (earlier.hypervisor.side === side) earlier.client.die();
        const client = new MortalLibvirt(libvirt.socketFolder(side));
        opened.push({ client, hypervisor: adapter(side, listen, client) });
        return opened.at(-1)!.hypervisor;
      },
      works: () => vbds.stores[0]!.further(20),
      requests: () => vbds.stores[0]!.requests,
      faults: async (hypervisor) => {
        await heard(hypervisor).prints(".", 2);
        return heard(hypervisor).said.includes("E") ? ["sectors or pages were not as written"] : [];
      },
      kill: async (hypervisor) => {
        const { side } = heard(hypervisor);
        process.kill(
          Number(readFileSync(libvirt.path(side, "/run/libvirt/qemu/guest.pid"), "utf8")),
          "SIGKILL",
        );
        await until(
          "libvirt notices",
          async () => (await libvirt.virsh(side, "domstate", "guest")) === "shut off" || undefined,
        );
      },
      incidents: {
        "it reboots": (hypervisor) => heard(hypervisor).prints("B", 1, "R"),
        "virsh suspends and resumes it": (hypervisor) =>
          libvirt.virsh(heard(hypervisor).side, "suspend guest; resume guest; domstate guest"),
      },
      close: async () => {
        for (const { hypervisor, client } of opened) {
          hypervisor.reader?.kill();
          client.close();
        }
        for (const side of SIDES) {
          await libvirt.virsh(side, "destroy guest; undefine guest").catch(() => undefined);
          rmSync(join(folder, side), { recursive: true, force: true });
        }
        await vbds.close();
      },
    };
  });
});
