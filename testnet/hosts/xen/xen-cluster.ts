/** Nested Xen hosts, each with Sojourn's daemon, formed into a cluster with the commands that an operator uses. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { unitSettings } from "../../harness/daemon-unit.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { pause } from "../../harness/waiting.ts";
import { type Answer, SLOW_HOST_SETTINGS, untilOnHost } from "../nested-host.ts";
import { prepareDebian, startBystanders } from "./debian-host.ts";
import type { XenImages } from "./dom0-image.ts";
import { Switch } from "./switch.ts";
import { makeStore } from "./volume-group.ts";
import { consolesOf, DATA_DIR, XenHost } from "./xen-host.ts";

export const DAEMON_LOG = "/var/log/sojourn.log";
/** Finds the daemon among a nested host's processes. */
const DAEMON = "sojourn.* up --data-dir";
const SETTINGS = {
  ...SLOW_HOST_SETTINGS,
  // On emulated hosts every guest would count as busy, and its memory would be sent several times. See `--busy`.
  migration: { ...SLOW_HOST_SETTINGS.migration, ifBusy: ["stay"] },
  hooks: { timeoutMs: 240_000 },
  // Allow fault points, which are places in the code where a test can cause a failure. Some cases kill the daemons
  // there.
  faults: true,
};
/** The command that starts the daemon, for each system of the hosts. */
const START = {
  debian: "systemctl start sojourn",
  minimal: `(${unitSettings()} exec setsid sojourn up --data-dir ${DATA_DIR}) >>${DAEMON_LOG} 2>&1 & disown`,
};
/** Each frame costs an emulated host an interrupt. This lasts over a reboot. */
const LARGE_FRAMES =
  "echo 'ip link set eth1 mtu 9000; ip link set xenbr0 mtu 9000' | tee -a /lab/network | sh";
const GUEST_MEMORY_MIB = 220;
const DOM0_MEMORY_MIB = 760;
const XEN_MEMORY_MIB = 160;
const DISK_BYTES = { debian: 2 * 2 ** 30, minimal: 2 ** 30 };
/** A host with Debian's system needs this much more memory, for systemd and for the domains of xl. */
const DEBIAN_MEMORY_MIB = 320;
const POLL_MS = 500;
const JOIN_TRIES = 30;

export type XenClusterParts = {
  images: XenImages;
  /** The first host's images, if it has another system than the other hosts. */
  firstImages?: XenImages | undefined;
  qemu: string;
  say: (what: string) => void;
  /** How much memory each host has for each guest, and how many guests it can have at once. */
  guestMemoryMib?: number;
  guestCount?: number;
  countsInstructions?: boolean;
  hasPvhDom0?: boolean;
  /** Adds a host without Xen that only votes, and gives the others a watchdog. */
  hasWitness?: boolean;
  /** Only the first host has the guests' kernel and ramdisks. The others get them as layers. */
  sendsKernels?: boolean;
  /** Arriving disks get logical volumes. dom0 has a fixed size, and xl runs no other VMs. */
  hasVolumes?: boolean;
  /** Features that only the first host's processor has. */
  rareFeatures?: readonly string[];
};

export const WITNESS = "witness";

export class XenCluster {
  readonly folder: string;
  /** The hosts with Xen. */
  readonly hosts: readonly XenHost[];
  /** These, and the witness if there is one. */
  readonly members: readonly XenHost[];
  readonly network: Switch;
  readonly #sendsKernels: boolean;

  constructor(folder: string, hosts: readonly XenHost[], network: Switch, { sendsKernels = false } = {}) {
    this.#sendsKernels = sendsKernels;
    this.folder = folder;
    this.hosts = hosts.filter(({ name }) => name !== WITNESS);
    this.members = hosts;
    this.network = network;
  }

  static async start(
    xenHosts: readonly string[],
    { qemu, say, countsInstructions = false, sendsKernels = false, ...deps }: XenClusterParts,
  ): Promise<XenCluster> {
    const names = deps.hasWitness ? [...xenHosts, WITNESS] : xenHosts;
    const folder = await mkdtemp(join(tmpdir(), "sojourn-xen-"));
    const socket = join(folder, "network");
    const network = await Switch.listen(socket);
    const ports = await freePorts(2 * names.length);
    const { guestMemoryMib = GUEST_MEMORY_MIB, guestCount = 1 } = deps;
    const leastMib = DOM0_MEMORY_MIB + guestCount * guestMemoryMib + XEN_MEMORY_MIB;
    const memory = {
      debian: {
        memoryMib: leastMib + DEBIAN_MEMORY_MIB,
        ...(deps.hasVolumes && { dom0MemoryMib: DOM0_MEMORY_MIB + DEBIAN_MEMORY_MIB }),
      },
      minimal: { memoryMib: leastMib, dom0MemoryMib: DOM0_MEMORY_MIB },
    };
    const hosts = names.map((name, index) => {
      const images = (index === 0 ? deps.firstImages : undefined) ?? deps.images;
      return new XenHost({
        name,
        number: index + 1,
        folder,
        images,
        qemu,
        network: socket,
        countsInstructions,
        isPlain: name === WITNESS,
        hasPvhDom0: deps.hasPvhDom0 === true && name !== WITNESS,
        lacks: index === 0 ? [] : (deps.rareFeatures ?? []),
        controlPort: ports[2 * index]!,
        apiPort: ports[2 * index + 1]!,
        ...memory[images.dom0],
        diskBytes: DISK_BYTES[images.dom0],
      });
    });
    const cluster = new XenCluster(folder, hosts, network, { sendsKernels });
    try {
      say("the Xen hosts boot");
      await Promise.all(hosts.map((host) => host.start()));
      const debians = hosts.filter(({ isDebian }) => isDebian);
      if (debians.length > 0) {
        say("the hosts are set up");
        await Promise.all(debians.map((host) => prepareDebian(host)));
        if (!deps.hasVolumes) await startBystanders(debians[0]!);
      }
      if (deps.hasVolumes) await Promise.all(hosts.map((host) => host.must(LARGE_FRAMES)));
      say("the hosts form a cluster");
      await cluster.form(deps);
      return cluster;
    } catch (error) {
      await cluster.stop();
      throw error;
    }
  }

  host(name: string): XenHost {
    const host = this.hosts.find((candidate) => candidate.name === name);
    if (host === undefined) throw new Error(`there is no host ${name}`);
    return host;
  }

  async stop(): Promise<void> {
    await Promise.all(this.members.map((host) => host.end()));
    await this.network.stop();
    await rm(this.folder, { recursive: true, force: true });
  }

  /**
   * Forms the cluster with `init`, `invite` and `join`. Resolves when every host believes that all others are alive.
   */
  async form({ hasVolumes }: Pick<XenClusterParts, "hasVolumes"> = {}): Promise<void> {
    const [first, ...others] = this.members as [XenHost, ...XenHost[]];
    await Promise.all(
      this.members.map(async (host) => {
        const xen = hasVolumes ? { volumeGroup: await makeStore(host, { isThin: host !== first }) } : {};
        await configure(host, { hasWatchdog: this.members.length > this.hosts.length, xen });
      }),
    );
    // systemd starts the daemon only on a host that is set up. One without other members can still join another cluster.
    const founders = [first, ...others.filter(({ isDebian }) => isDebian)];
    await Promise.all(founders.map((host) => host.must(`sojourn init --data-dir ${DATA_DIR} --json`)));
    await Promise.all(this.members.map((host) => this.up(host)));
    if (others.length === 0) return;
    // The token allows several attempts for each host: an emulated host may get its answer too late, and then joins
    // again.
    const { token } = await first.call("invite", { uses: others.length * JOIN_TRIES });
    await Promise.all(others.map((host) => enter(host, token)));
    await this.formed();
  }

  /** Resolves when every host believes that all others are alive. */
  async formed(): Promise<void> {
    for (const host of this.members) {
      await untilOnHost(`${host.name} finds the others`, async () => {
        const rows = await host.call("members", {});
        return rows.filter(({ state }) => state === "alive").length >= this.members.length;
      });
    }
  }

  /** Starts the host's daemon. It may have died before. Resolves when the daemon answers. */
  async up(host: XenHost): Promise<void> {
    const kernels = `${DATA_DIR}/kernels`;
    const link = this.hasKernels(host) ? `; ln -sf /lab/vmlinuz /lab/*-initrd.gz ${kernels}/` : "";
    await host.must(`mkdir -p ${kernels}${link}`);
    const ups = `grep -c '"daemon is up"' ${DAEMON_LOG} 2>/dev/null || true`;
    const before = Number(await host.must(ups));
    await host.must(START[host.isDebian ? "debian" : "minimal"]);
    await untilOnHost("it is up", async () => {
      if (Number(await host.must(ups)) > before) return true;
      if (!(await this.isUp(host))) throw new Error("it has ended");
      return false;
    }).catch(async (error: Error) => {
      throw new Error(`the daemon of ${host.name}: ${error.message}: ${await daemonLog(host, 10)}`);
    });
  }

  /** Whether the host's folder of kernels has the guests' kernel and ramdisks. */
  hasKernels(host: XenHost): boolean {
    return !this.#sendsKernels || host === this.hosts[0];
  }

  /** Whether a process of the host's daemon exists. */
  async isUp(host: XenHost): Promise<boolean> {
    return (await host.run(`pgrep -f '${DAEMON}'`)).code === 0;
  }

  /** Kills the daemon's first process, if it runs. Its other one ends by itself then. */
  async kill9(host: XenHost): Promise<void> {
    await host.run(`pkill -KILL -f '${DAEMON}'`);
  }

  /** Prints the last log lines of the daemons and of Xen. */
  async complain(): Promise<void> {
    for (const host of this.hosts) {
      const said = await daemonLog(host, 25).catch((error: unknown) => String(error));
      const { output = "" } = await host
        .run(
          `xl list; tail -n 8 ${consolesOf("")} /var/lib/sojourn/run/*/guest.log /var/log/xen/xen-hotplug.log`,
        )
        .catch(() => ({ output: "" }));
      process.stderr.write(`--- ${host.name}\n${said}\n${output}\n`);
    }
  }
}

/** Returns the last lines of a daemon's log. */
export async function daemonLog(host: XenHost, lines: number): Promise<string> {
  const { output }: Answer = await host.run(`tail -n ${lines} ${DAEMON_LOG}`);
  return output;
}

/** Writes the daemon's configuration file before `init` or the first start of the daemon. */
async function configure(
  host: XenHost,
  { hasWatchdog, xen }: { hasWatchdog: boolean; xen: object },
): Promise<void> {
  const { name, address } = host;
  const places = { control: { listen: `${address}:4701` }, data: { listen: `${address}:4702` } };
  const restart = { afterBootMs: 0, watchdog: hasWatchdog && name !== WITNESS };
  const text = JSON.stringify({ name, ...places, ...SETTINGS, restart, xen });
  await host.must(`umask 077; mkdir -p ${DATA_DIR} && echo '${text}' >${DATA_DIR}/config.json`);
}

/**
 * Runs `join` on a host, several times if needed: an emulated host may take longer than the time limit for real ones.
 */
async function enter(host: XenHost, token: string): Promise<void> {
  for (let left = JOIN_TRIES; ; left--) {
    try {
      await host.call("join", { token });
      return;
    } catch (error) {
      if (left === 0 || (error as { code?: string }).code !== "PEER_UNREACHABLE") throw error;
      await pause(POLL_MS);
    }
  }
}
