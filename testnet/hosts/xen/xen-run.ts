/**
 * Controls a domain of `npm run testnet -- xen`: creates it on the first host, moves it from host to host, and checks it from
 * outside.
 */

import { basename } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import type { DomainDetail, HopReport, MigrationSummary } from "../../../node/contract/api.ts";
import { formatOfLayerName } from "../../../protocol/layers.ts";
import { type Check, check } from "../../labs/tour/checks.ts";
import type { Hop } from "../../labs/tour/options.ts";
import { untilOnHost } from "../nested-host.ts";
import { type FioFigures, figuresOf, fioCommand } from "../qemu/guest-fio.ts";
import { BREAKS } from "./breaks.ts";
import { cancelSlowed, checkSlowed, SLOWING } from "./busy.ts";
import { GUEST_GROUP } from "./guest-boot.ts";
import { GUEST_VOLUME_BYTES, type Guest, guestOf, makeDomain } from "./guest-domain.ts";
import { checkNetwork } from "./network.ts";
import { checkSnapshot } from "./snapshot.ts";
import { silenceOf } from "./stages.ts";
import { daemonLog, type XenCluster } from "./xen-cluster.ts";
import { consolesOf, type XenHost } from "./xen-host.ts";
import type { GuestType, XenRunOptions } from "./xen-options.ts";
import { bytesAllowed, type XenBreak, type XenHop } from "./xen-report.ts";

const POLL_MS = 1000;
const STEP_MIB = 32;
/** The time limit for a guest's boot and for its answers. On a busy emulated host, a boot takes minutes. */
const GUEST_TIMEOUT_MS = 900_000;
const WINDOW_TIMEOUT_MS = 60_000;
/**
 * Finds Sojourn's NBD export among the devices below a disk: by its major number in a device-mapper table, or by its
 * name in QEMU's list of nodes.
 */
const EXPORT = / linear 43:|nbd\+unix:/;
/**
 * The QMP commands that ask a domain's QEMU for its disks. They go to libxl's socket, which no other process keeps
 * open.
 */
const ASK_QEMU = [
  '{"execute":"qmp_capabilities"}',
  '{"execute":"query-named-block-nodes","arguments":{"flat":true}}',
].join("\\n");

type GuestLine = { type: string; errors?: number; filesWritten?: number };

export type XenRunParts = {
  options: XenRunOptions;
  type: GuestType;
  say: (what: string) => void;
};

export class XenRun {
  readonly guest: Guest;
  readonly #consoles: string;
  readonly #cluster: XenCluster;
  readonly #options: XenRunOptions;
  readonly #say: (what: string) => void;
  readonly hops: XenHop[] = [];
  /** The name of the disk that has the guest's file system. */
  #fileVbd = "";

  constructor(cluster: XenCluster, { options, type, say }: XenRunParts) {
    this.guest = guestOf(type);
    this.#consoles = consolesOf(this.guest.name);
    this.#cluster = cluster;
    this.#options = options;
    this.#say = (what) => say(`${this.guest.name}: ${what}`);
  }

  /** Creates the domain. `initrd` is the name of a file in the first host's folder of kernels. */
  async begin({ initrd = "guest-initrd.gz" } = {}): Promise<void> {
    const host = this.#cluster.host(this.#options.route[0]!);
    this.#say(`the guest boots on ${host.name}`);
    this.#fileVbd = await makeDomain(host, this.guest, { options: this.#options, initrd });
    await this.works(host);
  }

  /** Looks at a snapshot of the guest's disk, if that is a logical volume. The guest works meanwhile. */
  async snapshot(): Promise<Check[]> {
    if (!this.#isOnVolumes) return [];
    const host = this.#cluster.hosts[0]!;
    const { vbdFiles = [] } = await this.#show(host);
    const volume = vbdFiles.find(({ name }) => name === this.#fileVbd)!.path;
    this.#say(`a snapshot of ${volume} is made and removed`);
    return [await checkSnapshot(host, volume)];
  }

  /**
   * Migrates the domain once, with all checks. `rung` is the expected way to find the blocks to send, if it is not
   * the usual one for a first visit or a return. `isSlowed`: the guest is busy, and has to be slowed.
   */
  async hop(
    { from, to }: Hop,
    { rung, isSlowed = false }: { rung?: HopReport["rung"]; isSlowed?: boolean } = {},
  ): Promise<XenHop> {
    const [source, destination] = [this.#cluster.host(from), this.#cluster.host(to)];
    const hop = this.hops.length + 1;
    this.#say(`hop ${hop}, ${from} -> ${to}`);
    const isReturn = this.#options.route.slice(0, hop).includes(to);
    await destination.must(`rm -f ${this.#consoles}`);
    const sinceMs = performance.now();
    const report = await source.call(
      "migrate",
      { domain: this.guest.name, to, ...(isSlowed && { options: SLOWING }) },
      { onEvent: (progress) => this.#say(`hop ${hop}, ${from} -> ${to}: ${stepOf(progress)}`) },
    );
    const network = this.#options.network
      ? await checkNetwork(this.#cluster, destination, this.guest.mac)
      : [];
    this.#say(`hop ${hop}, ${from} -> ${to}: the guest verifies its disks and memory`);
    const guestErrors = await this.verify(destination);
    const blackout = this.#cluster.network.heard.blackout(sinceMs, performance.now(), this.guest.mac);
    const lastMs = performance.timeOrigin + blackout.begunAtMs;
    const pause = await silenceOf({
      source,
      destination,
      domain: (await this.#show(destination)).id,
      lastMs,
      firstMs: lastMs + blackout.longestMs,
    });
    const running = await this.#domains();
    const below = await this.#belowDisks(destination);
    const byHand =
      hop === 1 && this.guest.type === this.#options.type[0]
        ? [...(await this.#byHand({ source, destination })), ...(await this.#takenDisk())]
        : [];
    const firstRung = this.#isOnVolumes && source === this.#cluster.hosts[0] ? "everything" : "allocated";
    const expected = rung ?? (isReturn ? "bitmaps" : firstRung);
    const allowed = bytesAllowed(report);
    const result: XenHop = {
      hop,
      ...report,
      guestErrors,
      packetBlackoutMs: Math.round(blackout.longestMs),
      stages: pause.stages,
      xen: await this.#figures(source),
      checks: [
        check("the guest's verification", guestErrors === 0, `${guestErrors} errors`),
        check(
          "one host has the VM",
          running.join() === `${to}:${this.guest.name}`,
          `in Xen: ${running.join(", ")}`,
        ),
        check("the sync method", report.rung === expected, `${report.rung}: ${report.reason}`),
        check(
          "the disk's bytes",
          expected !== "bitmaps" || report.diskBytesSent <= allowed,
          `${report.diskBytesSent} of ${allowed}`,
        ),
        check("outside of NBD mode the disks are the host's own", !EXPORT.test(below), below),
        check("the guest was heard on its network", blackout.beats > 10, `${blackout.beats} beats`),
        ...(await this.#kernels(report, { destination, isReturn })),
        ...(isSlowed ? await checkSlowed(report, { domain: this.guest.name, source, destination }) : []),
        ...network,
        ...(await this.#volumesInDom0()),
        ...byHand,
      ],
    };
    this.hops.push(result);
    return result;
  }

  /**
   * Cuts the power of the domain's host while the guest writes, boots the domain there again, and moves it. The power
   * cut has destroyed the record of the guest's last writes, so the migration must compare checksums of all blocks.
   */
  async powerCut({ from, to }: Hop): Promise<{ hop: XenHop; checks: Check[] }> {
    const host = this.#cluster.host(from);
    this.#say(`the power of ${from} is cut`);
    const lost = await host.cutPower();
    this.#say(`${from} has booted again and lost ${lost} unflushed blocks`);
    await this.#cluster.up(host);
    const { state } = await this.#show(host);
    await host.call("start", { domain: this.guest.name });
    await this.works(host);
    const hop = await this.hop({ from, to }, { rung: "hashes" });
    const wholeBytes = this.#options.diskSize + this.#options.secondSize;
    return {
      hop,
      checks: [
        check("power cut: what `show` says", state === "crashed", state),
        check("power cut: not the whole disk", hop.diskBytesSent < wholeBytes / 2, `${hop.diskBytesSent}`),
      ],
    };
  }

  /** Cancels a migration while the guest is slowed. */
  async cancelSlowed({ from, to }: Hop): Promise<Check[]> {
    const [source, destination] = [this.#cluster.host(from), this.#cluster.host(to)];
    this.#say(`a migration from ${from} to ${to} is cancelled while the guest is slowed`);
    const checks = await cancelSlowed({ domain: this.guest.name, source, destination });
    const errors = await this.verify(this.#cluster.host(await this.settled()));
    return [...checks, check("cancel: the guest's verification", errors === 0, `${errors} errors`)];
  }

  /** Shuts the domain down, moves it while it is off, and starts it on the other host. */
  async moveOff({ from, to }: Hop): Promise<Check[]> {
    const [source, destination] = [this.#cluster.host(from), this.#cluster.host(to)];
    const domain = this.guest.name;
    this.#say(`the VM is stopped, and moves from ${from} to ${to}`);
    await source.call("stop", { domain });
    await source.call("migrate", { domain, to });
    const running = await this.#domains();
    await destination.must(`rm -f ${this.#consoles}`);
    await destination.call("start", { domain });
    await this.works(destination);
    const errors = await this.verify(destination);
    return [
      check("off: it stays off when it moves", running.length === 0, running.join(", ")),
      check("off: the guest's verification after its start", errors === 0, `${errors} errors`),
    ];
  }

  /** Reboots the guest. Xen does this by replacing the domain by a new one with the same disks. */
  async reboot(at: string): Promise<Check[]> {
    const host = this.#cluster.host(at);
    this.#say(`the guest reboots on ${at}`);
    // Returns the number that Xen has given to the new domain; 0 while the old one still exists, or none does.
    const domid = async (): Promise<number> =>
      Number((await host.run(`xl domid ${this.guest.name} 2>/dev/null`)).output);
    const before = await domid();
    await this.#asks(host, "reboot", "unmounted");
    await untilOnHost(
      "the guest comes back from its reboot",
      async () => ![0, before].includes(await domid()),
    );
    await this.#hears(host, "status", { after: Number(await host.must(`cat ${this.#consoles} | wc -l`)) });
    const { state } = await this.#show(host);
    return [check("reboot: what `show` says", state === "running", state)];
  }

  /**
   * Runs fio in the guest, whose initramfs must contain it. Waits first until the guest uses its disks directly. Does
   * not read the console before `quiet` has resolved, because each read takes a quarter of a second of an emulated
   * host's time.
   */
  async fio(host: XenHost, job: readonly string[], quiet?: Promise<unknown>): Promise<FioFigures> {
    await this.#belowDisks(host);
    return figuresOf(await this.#asks(host, fioCommand(job), "fio", quiet));
  }

  /**
   * Returns the devices below the domain's disks. Waits until Sojourn's exports are no longer among them, up to a
   * time limit.
   */
  async #belowDisks(host: XenHost): Promise<string> {
    const nodes = `printf '${ASK_QEMU}\\n' | socat -t 5 - UNIX-CONNECT:/run/xen/qmp-libxl-$(xl domid ${this.guest.name})`;
    const ask =
      this.#options.disks === "qdisk"
        ? `${nodes} | grep -o '"file": "[^"]*"' | sort -u`
        : "dmsetup table | grep ^sojourn-";
    const deadline = performance.now() + WINDOW_TIMEOUT_MS;
    for (;;) {
      const below = await host.must(ask);
      if (!EXPORT.test(below) || performance.now() > deadline) return below;
      await pause(POLL_MS);
    }
  }

  /** Resolves when the guest has reported since its boot on this host that it works. */
  async works(host: XenHost): Promise<void> {
    await this.#hears(host, "status", { after: 0 });
  }

  /** Lets the guest read back everything that it wrote. Returns the number of errors. */
  async verify(host: XenHost): Promise<number> {
    return (await this.#asks(host, "verify", "verified")).errors ?? Number.NaN;
  }

  /** Returns how often the guest has written a file since its boot. `isLast`: it writes no more afterwards. */
  async filesWritten(host: XenHost, { isLast = false } = {}): Promise<number> {
    if (isLast) await this.#asks(host, "sums", "sums");
    return (await this.#asks(host, "status", "status")).filesWritten ?? Number.NaN;
  }

  /** Disturbs one migration from the domain's present host, then lets the guest check itself. */
  async break(step: string, from: string): Promise<XenBreak> {
    const { what, ends, run } = BREAKS[step]!;
    const source = this.#cluster.host(from);
    const destination = this.#cluster.hosts.find((host) => host !== source)!;
    const say = (words: string): void => this.#say(`${step}: ${words}`);
    say(what);
    await destination.must(`rm -f ${this.#consoles}`);
    const migrate = async (): Promise<void> => {
      await source
        .call("migrate", { domain: this.guest.name, to: destination.name })
        .catch((error: Error) => say(error.message));
    };
    await run({ cluster: this.#cluster, domain: this.guest.name, source, destination, migrate, say });
    const brokenAtMs = performance.now();
    say("waiting until it has settled");
    const said = new Set<string>();
    const runsOn = await this.settled(said);
    const settledMs = Math.round(performance.now() - brokenAtMs);
    say(`the guest verifies on ${runsOn}`);
    const guestErrors = await this.verify(this.#cluster.host(runsOn));
    const expected = ends === "source" ? source.name : destination.name;
    return {
      break: step,
      what,
      from,
      to: destination.name,
      runsOn,
      settledMs,
      guestErrors,
      said: [...said],
      checks: [
        check(`${step}: where it ends`, runsOn === expected, `on ${runsOn}, expected ${expected}`),
        check(`${step}: the guest's verification`, guestErrors === 0, `${guestErrors} errors`),
      ],
    };
  }

  /**
   * Waits until Xen and every daemon agree on the host that runs the domain, and no migration is running. Returns
   * that host's name. Adds the daemons' different answers to `said`.
   */
  async settled(said = new Set<string>()): Promise<string> {
    let running: string[] = [];
    const look = async (): Promise<string | undefined> => {
      const shown = await Promise.all(this.#cluster.hosts.map((host) => this.#show(host)));
      for (const [index, { state, hostName, migration }] of shown.entries()) {
        const phase = migration === undefined ? "" : `, ${migration.phase}`;
        said.add(`${this.#cluster.hosts[index]!.name}: ${state} on ${hostName}${phase}`);
      }
      const host = shown[0]!.hostName;
      if (shown.some((row) => row.state !== "running" || row.hostName !== host || row.migration)) return;
      // A busy data process answers too late, and then the row comes from the journal.
      if (shown.some((row) => row.waitsForDisk || row.restarting)) return;
      running = await this.#domains();
      return running.join() === `${host}:${this.guest.name}` ? host : undefined;
    };
    return untilOnHost("the VM settles", look).catch((error: Error) => {
      throw new Error(`${error.message}; in Xen ${running.join(", ")}; said ${[...said].join("; ")}`);
    });
  }

  /**
   * Shuts the guest down and gives the domain back to xl. Then xl alone boots it, the guest checks its disks, and its file
   * system is checked from dom0.
   */
  async finish(last: string): Promise<{ fsck: string; checks: Check[] }> {
    const host = this.#cluster.host(last);
    this.#say("the guest powers off");
    const { errors = Number.NaN } = await this.#asks(host, "halt", "unmounted");
    await untilOnHost("the guest is off", async () => (await this.#show(host)).state !== "running");
    const { id } = await this.#show(host);
    const { vbds, file } = await host.call("release", { domain: this.guest.name });
    this.#say("xl boots the VM without Sojourn");
    await host.must(`rm -f ${this.#consoles} && xl create -q ${file}`);
    await this.works(host);
    const left = await host.run(`dmsetup ls | grep ^sojourn-${id}`);
    const alone = await this.#asks(host, "halt", "unmounted");
    await host.must(`while xl domid ${this.guest.name} >/dev/null 2>&1; do sleep 1; done`, {
      timeoutMs: GUEST_TIMEOUT_MS,
    });
    const path = vbds.find(({ name }) => name === this.#fileVbd)?.path;
    const offset = this.#isOnVolumes ? `?offset=${GUEST_VOLUME_BYTES}` : "";
    const { code, output } = await host.run(`e2fsck -f -n '${path}${offset}'`);
    return {
      fsck: code === 0 ? "clean" : output,
      checks: [
        check("no error in the guest's life", errors === 0, `${errors} errors`),
        check("no error when xl alone runs it", alone.errors === 0, `${alone.errors} errors`),
        check("nothing of Sojourn's below the disks of xl's VM", left.output === "", left.output),
        check("e2fsck -fn", code === 0, output),
      ],
    };
  }

  /**
   * Tries `xl create` by hand with the configuration that Sojourn has written. It must fail on both hosts: the one
   * without the domain and the one that has it.
   */
  async #byHand({ source, destination }: { source: XenHost; destination: XenHost }): Promise<Check[]> {
    // Act like a user who has found the configuration file and uses it for another domain on the same disks.
    const found = await destination.must(`grep -v ^uuid /etc/xen/sojourn/${this.guest.name}.cfg`);
    // The initramfs that makes logical volumes needs more memory.
    const memory = `memory = ${this.#cluster.hosts[0]!.isDebian ? 112 : 80}`;
    const config = found
      .replace(/^name = .*/m, 'name = "byhand"')
      .replace(/^memory = .*/m, memory)
      // The destination's layers are not on the source, where xl would fail before it gets to the disks.
      .replace(/^kernel = .*/m, 'kernel = "/lab/vmlinuz"')
      .replace(/^ramdisk = .*/m, 'ramdisk = "/lab/guest-initrd.gz"');
    const said = await Promise.all(
      [source, destination].map(async (host) => {
        const { code, output } = await host.run(
          `cat >/tmp/byhand.cfg <<'END'\n${config}\nEND\nxl create /tmp/byhand.cfg`,
        );
        return `${code}: ${output}`;
      }),
    );
    const [elsewhere, beside] =
      this.#options.disks === "qdisk"
        ? [/^[1-9].*device model did not start/s, /^[1-9].*device model did not start/s]
        : [/^[1-9].*xl may not/s, /^[1-9].*is in use by domain/s];
    return [
      check("xl by hand where the VM is not", elsewhere.test(said[0]!), said[0]!),
      check("xl by hand beside the VM", beside.test(said[1]!), said[1]!),
    ];
  }

  /** Tries to give the disk of a domain of xl to a new domain. */
  async #takenDisk(): Promise<Check[]> {
    const host = this.#cluster.hosts[0]!;
    if (!host.isDebian) return [];
    const vbds = [{ name: "root", path: "/dev/vg0/mail" }];
    const request = {
      name: "second",
      hypervisor: "wasm",
      memoryBytes: 16 << 20,
      config: '{"workload":"idle"}',
      vbds,
    };
    const said = await host.call("create", request).then(
      () => "it was created",
      (error: Error) => error.message,
    );
    return [check("a disk of xl's VM is refused to others", /in use by Xen's domain/.test(said), said)];
  }

  /** Checks that the kernel and the ramdisk have travelled if the destination lacked them, and otherwise not. */
  async #kernels(
    { layers }: HopReport,
    { destination, isReturn }: { destination: XenHost; isReturn: boolean },
  ): Promise<Check[]> {
    const sent = `${layers?.bytesSent ?? 0} bytes`;
    if (isReturn) return [check("no layer is sent on a return", layers === undefined, sent)];
    const { output } = await destination.run(
      `sed -nE 's/^(kernel|ramdisk) = "(.*)"$/\\2/p' /etc/xen/sojourn/${this.guest.name}.cfg`,
    );
    // A guest without these lines has its kernel on its own disk.
    if (this.#cluster.hasKernels(destination) || output === "") return [];
    const [kernel = "", ramdisk = ""] = output.trim().split("\n");
    const compared = await destination.run(`busybox cmp /lab/vmlinuz ${kernel} && test -s ${ramdisk}`);
    const areLayers = [kernel, ramdisk].every((path) => formatOfLayerName(basename(path)) !== undefined);
    const detail = `${sent}: ${kernel}, ${ramdisk} ${compared.output}`;
    return [check("the kernel and the ramdisk are layers", areLayers && compared.code === 0, detail)];
  }

  /** Checks that no host's LVM has activated the guest's volume group. */
  async #volumesInDom0(): Promise<Check[]> {
    const hosts = this.#cluster.hosts.filter(({ isDebian }) => isDebian);
    return Promise.all(
      hosts.map(async (host) => {
        const { output } = await host.run(`dmsetup ls | grep ^${GUEST_GROUP}-`);
        return check(`${host.name} leaves the guest's volume group alone`, output === "", output);
      }),
    );
  }

  /** True if the disks are logical volumes on the first host. Volumes do not say which of their blocks are in use. */
  get #isOnVolumes(): boolean {
    return this.#cluster.hosts[0]!.isDebian && this.guest.type !== "hvm";
  }

  #show(host: XenHost): Promise<DomainDetail> {
    return host.call("show", { domain: this.guest.name });
  }

  /** Returns where the domain is on all hosts, as their Xen reports it, with the names that it has there. */
  async #domains(): Promise<string[]> {
    const lists = await Promise.all(
      this.#cluster.hosts.map(async (host) => {
        const text = await host.must("xl list | tail -n +3");
        const names = text.split("\n").map((line) => line.split(/\s+/)[0]!);
        const ours = names.filter((name) => name.startsWith(this.guest.name));
        return ours.map((name) => `${host.name}:${name}`);
      }),
    );
    return lists.flat();
  }

  /** Returns what the source's log says about the last migration of memory. */
  async #figures(source: XenHost): Promise<Record<string, unknown>> {
    const log = await daemonLog(source, 200);
    const line = log.split("\n").findLast((text) => text.includes('"the stream of xl is whole"'));
    return line === undefined ? {} : (JSON.parse(line) as Record<string, unknown>);
  }

  async #asks(host: XenHost, word: string, answer: string, quiet?: Promise<unknown>): Promise<GuestLine> {
    const after = Number(await host.must(`cat ${this.#consoles} 2>/dev/null | wc -l`));
    const tty = `xenstore-read /local/domain/$(xl domid ${this.guest.name})/console/tty`;
    await host.must(`echo ${word} >"$(${tty})"`);
    await quiet;
    return this.#hears(host, answer, { after });
  }

  /** Waits for the next line of this type on the guest's console. */
  async #hears(host: XenHost, type: string, { after }: { after: number }): Promise<GuestLine> {
    let text = "";
    const look = async (): Promise<GuestLine | undefined> => {
      text = await host.must(`cat ${this.#consoles} 2>/dev/null | tail -n +${after + 1} || true`);
      const lines = text.split("\n").slice(0, -1);
      const found = lines.flatMap(lineOf).find((line) => line.type === type);
      if (found === undefined && text.includes("Kernel panic")) throw new Error("the guest has crashed");
      return found;
    };
    return untilOnHost(`the guest says "${type}"`, look).catch((error: Error) => {
      throw new Error(`${error.message}: ${text.slice(-1000)}`);
    });
  }
}

/** Describes a migration's step. The text changes often enough to tell a slow migration from a stuck one. */
function stepOf({ phase, memoryPass, memoryBytes, connected }: MigrationSummary): string {
  if (!connected) return `${phase}, not connected`;
  const sentMib = Math.floor(memoryBytes / 2 ** 20 / STEP_MIB) * STEP_MIB;
  if (memoryPass === undefined) return phase === "memory-copy" ? `${phase}, ${sentMib} MiB sent` : phase;
  const { number, cpuShare } = memoryPass;
  const slowed = cpuShare === undefined ? "" : `, guest slowed to ${Math.round(cpuShare * 100)} %`;
  return `${phase}, memory pass ${number}${slowed}`;
}

/** Parses a line of the guest's program. Returns an empty list for a line that the guest's kernel printed. */
function lineOf(text: string): GuestLine[] {
  const at = text.indexOf('{"type":');
  if (at < 0) return [];
  try {
    return [JSON.parse(text.slice(at)) as GuestLine];
  } catch {
    return [];
  }
}
