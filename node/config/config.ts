/**
 * The options of one daemon. This schema is the source of the types, the defaults, the command line flags
 * (`config-flags.ts`) and the reference that `sojourn init --reference` prints. Values that all hosts must share are in
 * protocol/limits.ts.
 *
 * Every default has a `reason`; a test checks that.
 */

import { hostname } from "node:os";
import { join } from "node:path";
import { z } from "zod";
import { messageOf } from "../../protocol/errors.ts";
import { BLOCKS_PER_MESSAGE_MAX, NAME_LENGTH_MAX } from "../../protocol/limits.ts";
import { conflictIn, IF_BUSY, type IfBusy } from "../../protocol/pause-policy.ts";
import { NodeError } from "../errors/errors.ts";
import { Announce, Listen, ListenOrNone, Networks, Seeds, WebNames, withPort } from "./address-types.ts";
import { Check } from "./check-settings.ts";
import { optionsOf } from "./config-flags.ts";
import { issueTexts } from "./config-issues.ts";
import { isLoopback, parseListen } from "./listen.ts";
import { Protect } from "./protect-settings.ts";
import { DEFAULT_QEMU, qemuExecutable } from "./qemu-executable.ts";
import { choice, List, Milliseconds, option, Path, Rate, Size, sizeFrom, tidy } from "./setting-types.ts";
import { checkSocketPath, defaultDataDir } from "./socket-path.ts";

const DelayRange = z.strictObject({
  min: option(Milliseconds.default(200), {
    description: "first wait before a lost connection is dialled again, milliseconds",
    reason: "a few round trips on any link, so that a short network failure causes only a short pause",
  }),
  max: option(Milliseconds.default(5_000), {
    description: "longest wait between two dials, milliseconds",
    reason: "a host that returns is found within seconds, and a lost one costs few dials",
  }),
});

const announce = option(z.exactOptional(Announce), {
  description:
    "multiaddrs that other hosts are told instead, with commas between them: the one of several networks, or what " +
    "a port is forwarded from; none announces no address, not even to the own LAN",
  placeholder: "multiaddrs",
});

const Control = z.strictObject({
  listen: option(Listen.default("0.0.0.0:4701"), {
    description: "address and port for control messages between hosts",
    reason:
      "all addresses of the host, those of IPv6 included, so that a token names some that other hosts can reach; only members are admitted",
    placeholder: "ip:port",
  }),
  announce,
});

const Data = z.strictObject({
  listen: option(Listen.default("0.0.0.0:4702"), {
    description: "address and port for migration data: blocks and memory",
    reason:
      "a separate port, so that migrations do not delay control messages; all addresses, as for control.listen",
    placeholder: "ip:port",
  }),
  announce,
});

/**
 * Most data that one connection may carry before a migration replaces it. With one key, AES-GCM should encrypt at
 * most about 24 million full records of 16 KiB, and OpenSSL never changes a connection's key. This limit is a third
 * of that.
 */
const CONNECTION_BYTES_MAX = 128 * 2 ** 30;
const ConnectionBytes = Size.refine(
  (sizeBytes) => sizeBytes >= 1 << 20 && sizeBytes <= CONNECTION_BYTES_MAX,
  { message: "must be between 1MiB and 128GiB" },
);

const IfBusyChoices = List.pipe(z.array(choice(...IF_BUSY)) as z.ZodType<IfBusy[], string[]>).superRefine(
  (choices, context) => {
    const message = conflictIn(choices);
    if (message !== undefined) context.addIssue({ code: "custom", message });
  },
);

const Migration = z.strictObject({
  atOnceMax: option(z.int().min(1).max(1000).default(2), {
    description: "most migrations out of this host at a time, and as many into it; further ones wait",
    reason:
      "while one VM is handed over, the next one's disk is copied; more would only share the link, and freeze at the same time",
  }),
  inFlightBlocksMax: option(
    z
      .int()
      .min(BLOCKS_PER_MESSAGE_MAX)
      .max(1 << 20)
      .default(4096),
    {
      description: "most blocks sent and not yet acknowledged; only the default doubles on a fast link",
      reason: "16 MiB: enough for 10 Gbit/s with a round trip of 12 ms, or for 1 Gbit/s with 120 ms",
    },
  ),
  iterationsMax: option(z.int().min(1).max(1000).default(30), {
    description: "most pre-copy iterations; then the VM's memory is copied, however many blocks are left",
    reason:
      "as in Xen: a workload that has not converged after 30 iterations never will, and post-copy sends the rest",
  }),
  totalSentFactorMax: option(z.number().min(1).max(100).default(3), {
    description: "pre-copy sends at most this many times the disks' size",
    reason: "as in Xen: beyond that, sending blocks again costs more than post-copy",
  }),
  remainingBlocksToFreeze: option(
    z
      .int()
      .min(0)
      .max(2 ** 32)
      .default(1024),
    {
      description: "freeze the VM once no more blocks than this are left",
      reason: "post-copy sends 4 MiB in well under a second, and only their bitmap adds to the downtime",
    },
  ),
  hotSendsMax: option(z.int().min(1).max(1000).default(3), {
    description: "a block that was sent this many times and is dirty again waits for post-copy",
    reason: "a block written during three iterations will most likely be written during the fourth",
  }),
  sentInVainMax: option(z.number().min(0).max(1).default(0.1), {
    description:
      "if the guest writes more than this share of the sent blocks again, the rest of its disk waits for post-copy; 1: never",
    reason: "a guest that writes as fast as it can would otherwise have its disk sent two or three times",
  }),
  leftSecondsMax: option(z.number().min(0).max(86_400).default(30), {
    description:
      "a guest that outruns the link ends pre-copy early only if the rest of the disk can be sent in this many seconds",
    reason:
      "until the rest has arrived, the guest depends on the source: if that host fails, the missing data is lost",
  }),
  writeSlowdownMax: option(z.number().min(0).max(0.95).default(0), {
    description: "the fraction of its write rate, 0 to 0.95, that a VM may lose so that pre-copy converges",
    reason:
      "0: guests are not slowed unless the operator says so; post-copy sends what pre-copy cannot keep up with",
  }),
  bandwidthMaxBytesPerSecond: option(z.exactOptional(Rate), {
    description:
      "most bytes per second that each migration out of this host may send; unlimited unless set. `sojourn migrate --bandwidth` overrides it",
    placeholder: "size",
  }),
  freeBytesMin: option(z.exactOptional(Size), {
    description:
      "space that arriving VMs leave free on the disks' file system; 1GiB unless set, but at most a twentieth of it",
    placeholder: "size",
  }),
  keptMemoryBytesMax: option(z.exactOptional(sizeFrom(0)), {
    description:
      "disk space for the memory of VMs that left in maintenance, or over a slow link; at most half of the spare space; 0 keeps none",
    placeholder: "size",
  }),
  checkMemory: option(z.boolean().default(true), {
    description: "refuse an arriving VM whose memory is larger than what is free on this host",
    reason: "a host without memory ends guests at random; false is for guests that never use all of theirs",
  }),
  stallTimeoutMs: option(Milliseconds.default(15_000), {
    description:
      "a connection that moved nothing for this long is closed and dialled again, milliseconds; after the handover, `migrate` also waits this long for a silent destination",
    reason:
      "longer than a switch's spanning tree or a disk's worst flush, shorter than an operator's patience",
  }),
  freezeTimeoutMs: option(Milliseconds.default(10_000), {
    description:
      "if the destination is not ready after this time, a frozen VM runs on at the source, milliseconds",
    reason: "no TCP connection of a guest breaks in this time, and no healthy handover takes this long",
  }),
  downtimeMaxMs: option(z.exactOptional(Milliseconds), {
    description:
      "longest time for which a guest may stand still for its migration, milliseconds; it rather stays. Unless set, a " +
      "migration aims at 1 s and accepts `freezeTimeoutMs`. `sojourn migrate --max-downtime` overrides it",
  }),
  ifBusy: option(IfBusyChoices.default(["slow"]), {
    description:
      "what may be done with a guest whose pause would be too long: slow, restart, both with a comma between, or stay. " +
      "`sojourn migrate --if-busy` overrides it",
    reason: "slowing loses nothing, and ends with the migration; a restart ends the guest's programs",
    placeholder: "choices",
  }),
  connectionBytesMax: option(ConnectionBytes.default(CONNECTION_BYTES_MAX), {
    description: "a connection that has carried this much data is replaced by a new one while the VM runs",
    reason: "a third of the data that one TLS key may encrypt",
    placeholder: "size",
  }),
  reconnectDelayMs: DelayRange.prefault({}),
  templates: option(z.exactOptional(List.pipe(z.array(Path).max(64))), {
    description:
      "files and devices, with commas between, from which arriving VMs take blocks that are equal instead of " +
      "receiving them, such as the images that VMs are made from. Every member can find out whether it knows a block of them",
    placeholder: "paths",
  }),
  networksAllowed: option(z.exactOptional(Networks), {
    description:
      "what VMs from other hosts may connect their network cards to, with commas between: bridge:NAME, tap:NAME, " +
      "vif:NAME (Xen's vifname), network:NAME (libvirt's), macvtap:INTERFACE, stream:SOCKET, user; * at the end stands for any rest. " +
      "What a VM of this host uses is allowed, too. Unless set, all but streams and macvtap",
    placeholder: "networks",
  }),
});

const Membership = z.strictObject({
  timings: option(choice("lan", "wan").default("lan"), {
    description: "how long this host waits for others before it suspects them: lan or wan",
    reason:
      "as in memberlist: one second for each probe; wan takes five, and waits 45 s for a data connection instead of 10",
  }),
  placementExchangeMs: option(Milliseconds.default(30_000), {
    description:
      "how often this host compares its list of VMs with another host's, chosen at random, milliseconds",
    reason:
      "changes are sent at once; this repairs what a host missed, and costs 12 bytes when nothing differs",
  }),
});

const Relay = z.strictObject({
  carries: option(choice("all", "control", "nothing").default("all"), {
    description:
      "what this host relays between members that cannot reach each other: all; control, for control messages only; " +
      "or nothing. With control it still helps them to punch holes for their data",
    reason: "one member that all can dial is then enough, and only members can use it",
  }),
  bandwidthMaxBytesPerSecond: option(z.exactOptional(Rate), {
    description:
      "most bytes per second that this host relays for all data connections together; unlimited unless set. Control messages never wait",
    placeholder: "size",
  }),
  bytesPerMonthMax: option(z.exactOptional(Size), {
    description:
      "after relaying this much in a calendar month (UTC), this host relays only control messages; unlimited unless set. " +
      "In a cluster with networks, the last tenth is kept for their frames. " +
      "Each relayed byte counts once, though it both arrives and leaves",
    placeholder: "size",
  }),
});

const Discovery = z.strictObject({
  seeds: option(Seeds.default([]), {
    description:
      "addresses of members, each ending in /p2p/ and the member's id; dialled while no other member can be reached",
    reason: "members announce their own addresses; this is for a host that was off while all of them changed",
    placeholder: "json",
  }),
  mdns: option(z.boolean().default(false), {
    description: "announce this host on the local network by mDNS, and dial members that do the same",
    reason: "mDNS shows this host to every machine on that network",
  }),
});

const Router = z.strictObject({
  openPorts: option(z.boolean().default(false), {
    description:
      "ask this site's router by UPnP to forward the ports of control.listen and data.listen, and announce its address",
    reason: "it changes the router, and shows both ports to the internet",
  }),
});

const Wasm = z.strictObject({
  memoryMaxBytes: option(Size.default(1 << 30), {
    description: "most memory that one WebAssembly VM may be given",
    reason: "a quarter of what wasm32 can address, and no more than a test machine has",
    placeholder: "size",
  }),
});

const Qemu = z.strictObject({
  executable: option(Path.default(DEFAULT_QEMU), {
    description: "the QEMU that runs qemu VMs: 6.2 or newer; 9.0 or newer without KVM",
    reason: "what Debian's package installs; a host without it uses RHEL's /usr/libexec/qemu-kvm",
    placeholder: "path",
  }),
  acceleration: option(choice("kvm", "tcg").default("kvm"), {
    description:
      "how QEMU runs a guest's code: kvm, or tcg, which needs no hardware and is many times slower",
    reason: "tcg is only for hosts where kvm does not work",
  }),
  kernelFolder: option(z.exactOptional(Path), {
    description: "folder of the kernels and initrds that VMs name; `kernels` in the data folder unless set",
    placeholder: "folder",
  }),
  extraArguments: option(z.boolean().default(false), {
    description: "accept qemu VMs with extra arguments for QEMU",
    reason: "such arguments can run any program, so every host that sends a VM here could do that",
  }),
  user: option(z.exactOptional(tidy(z.string().min(1))), {
    description:
      "who runs QEMU where the daemon is root's: a name, or a user's id; root gives guests that break out of it everything. " +
      "Unless set, each VM has a user id of its own",
    placeholder: "user",
  }),
});

const Hooks = z.strictObject({
  folder: option(z.exactOptional(Path), {
    description:
      "folder of the hooks for migrations, maintenance and notifications; `hooks` in the data folder unless set",
    placeholder: "folder",
  }),
  timeoutMs: option(Milliseconds.default(10_000), {
    description: "a hook that has not ended by then is killed, milliseconds",
    reason: "a DNS update takes seconds, and the migration waits for pre-freeze",
  }),
});

const Restart = z.strictObject({
  watchdog: option(z.boolean().default(false), {
    description:
      "reset this host if its fencing process stands still for 5 s while a VM with failover runs here",
    reason: "a reset ends all other VMs of the host, too",
  }),
  watchdogDevice: option(z.exactOptional(Path), {
    description: "the watchdog for that; Xen's own in dom0 and `/dev/watchdog` elsewhere unless set",
    placeholder: "path",
  }),
  afterBootMs: option(z.int().min(0).default(300_000), {
    description: "this host takes over no VM of a lost host until it has been up for so long, milliseconds",
    reason:
      "after a power cut of all hosts the VM's own host may boot more slowly, and it has the last minute's writes",
  }),
});

const VolumeGroup = z.string().regex(/^\w[\w+.-]*(?:\/\w[\w+.-]*)?$/, {
  message: "must be a name such as vg0, or vg0/pool for a thin pool, without /dev",
});
const ZfsDataset = z.string().regex(/^\w[\w:.-]*(?:\/\w[\w:.-]*)*$/, {
  message: "must be a name such as tank or tank/vms, without /dev/zvol",
});

const Xen = z.strictObject({
  xl: option(Path.default("xl"), {
    description: "the command of Xen's toolstack, in dom0",
    reason: "what Debian's package installs",
    placeholder: "path",
  }),
  kernelFolder: option(z.exactOptional(Path), {
    description: "folder of the kernels and initrds that VMs name; `kernels` in the data folder unless set",
    placeholder: "folder",
  }),
  configFolder: option(Path.default("/etc/xen/sojourn"), {
    description:
      "folder with a configuration for each VM on this host, for administrators to read; `xl` refuses to start them",
    reason:
      "beside the administrator's own configurations, and outside /etc/xen/auto, whose VMs boot by themselves",
    placeholder: "folder",
  }),
  volumeGroup: option(z.exactOptional(VolumeGroup), {
    description:
      "LVM volume group, or GROUP/POOL for a thin pool, in which the disks of Xen's VMs get logical volumes when they arrive. Unless set, they get files",
    placeholder: "name",
  }),
  zfsDataset: option(z.exactOptional(ZfsDataset), {
    description:
      "ZFS pool or dataset in which the disks of Xen's VMs get zvols when they arrive. Unless set, they get files",
    placeholder: "name",
  }),
});

const Libvirt = z.strictObject({
  virsh: option(Path.default("virsh"), {
    description: "has no effect: Sojourn connects to libvirt's socket",
    reason: "existing configuration files may have it",
    placeholder: "path",
  }),
  socketFolder: option(Path.default("/run/libvirt"), {
    description: "folder with libvirt's socket, `virtqemud-sock` or `libvirt-sock`",
    reason: "the default of libvirt's `unix_sock_dir`",
    placeholder: "folder",
  }),
  imageFolder: option(Path.default("/var/lib/libvirt/images"), {
    description: "folder in which the disks of libvirt's VMs are created when they arrive",
    reason: "libvirt's guests can open files there, and its default pool shows them",
    placeholder: "folder",
  }),
  volumeGroup: option(z.exactOptional(VolumeGroup), {
    description:
      "LVM volume group, or GROUP/POOL for a thin pool, in which the raw disks of libvirt's VMs get logical volumes when they arrive. Unless set, they get files",
    placeholder: "name",
  }),
  zfsDataset: option(z.exactOptional(ZfsDataset), {
    description:
      "ZFS pool or dataset in which the raw disks of libvirt's VMs get zvols when they arrive. Unless set, they get files",
    placeholder: "name",
  }),
});

const Http = z.strictObject({
  listen: option(ListenOrNone.default("127.0.0.1:4700"), {
    description: "address and port of the page, the HTTP interface and the metrics; none turns them off",
    reason:
      "only this machine reaches it, and others by ssh; if another program has the port, any free one is used, unless programs have tokens, which they would send to the other program",
    placeholder: "ip:port",
  }),
  names: option(WebNames.default([]), {
    description: "names under which a proxy or a browser elsewhere reaches it, such as sojourn.example.org",
    reason: "requests to other names are refused: a foreign page could have sent them",
    placeholder: "json",
  }),
  tls: z.exactOptional(
    z.strictObject({
      certificate: option(Path, {
        description: "certificate of the HTTP interface, as PEM; needed for every address but loopback",
        placeholder: "path",
      }),
      key: option(Path, { description: "the certificate's key, as PEM", placeholder: "path" }),
    }),
  ),
});

export const NodeConfigSchema = z
  .strictObject({
    name: option(
      tidy(
        z
          .string()
          .min(1)
          .max(NAME_LENGTH_MAX)
          .refine((name) => !/\p{Cc}/u.test(name), "must not contain a tab or a line break"),
      ).default(hostname),
      {
        description: "this host's name",
        reason: "the machine's own name",
      },
    ),
    dataDir: option(
      Path.default(() => defaultDataDir()),
      {
        description:
          "folder of the key, the metadata and the disks. It is named with --data-dir or SOJOURN_DATA, not in config.json, which lies in it",
        reason: "for root, the service's or `/var/lib/sojourn`; for other users, `~/.sojourn`",
        placeholder: "folder",
      },
    ),
    control: Control.prefault({}),
    data: Data.prefault({}),
    api: z
      .strictObject({
        socketPath: option(z.exactOptional(Path), {
          description: "unix socket of the command line; `api.sock` in the data folder unless set",
          placeholder: "path",
        }),
      })
      .prefault({}),
    http: Http.prefault({}),
    discovery: Discovery.prefault({}),
    router: Router.prefault({}),
    membership: Membership.prefault({}),
    relay: Relay.prefault({}),
    migration: Migration.prefault({}),
    wasm: Wasm.prefault({}),
    qemu: Qemu.prefault({}),
    xen: Xen.prefault({}),
    libvirt: Libvirt.prefault({}),
    hooks: Hooks.prefault({}),
    protect: Protect.prefault({}),
    check: Check.prefault({}),
    restart: Restart.prefault({}),
    faults: option(z.boolean().default(false), {
      description: "allow tests to make this daemon fail on purpose; never set it where VMs matter",
      reason: "with it, any client of the control socket can crash the daemon",
    }),
  })
  .superRefine(crossCheck);

type Parsed = z.output<typeof NodeConfigSchema>;

/** A whole, checked configuration. `api.socketPath` is always set. */
export type NodeConfig = Omit<Parsed, "api"> & { readonly api: { readonly socketPath: string } };

/**
 * Checks a configuration and adds the defaults. Throws CONFIG_INVALID, which names `source`: a file's path,
 * or "the command line".
 */
export function parseConfig(value: unknown, source: string): NodeConfig {
  const result = NodeConfigSchema.safeParse(value);
  if (!result.success) {
    const known = optionsOf(NodeConfigSchema).map(({ path }) => path);
    const issues = result.error.issues.flatMap((issue) => issueTexts(issue, { value, known }));
    throw new NodeError("CONFIG_INVALID", { source, issues }, { cause: result.error });
  }
  const { api, control, data, ...rest } = result.data;
  return {
    ...rest,
    qemu: { ...rest.qemu, executable: qemuExecutable(rest.qemu.executable) },
    control: announcing(control),
    data: announcing(data),
    api: { socketPath: api.socketPath ?? join(rest.dataDir, "api.sock") },
  };
}

function announcing<Addresses extends { listen: string; announce?: string[] }>(
  addresses: Addresses,
): Addresses {
  const { listen, announce } = addresses;
  if (announce === undefined) return addresses;
  return { ...addresses, announce: announce.map((address) => withPort(address, listen)) };
}

/** Checks options against each other. Each message names the option to change and the one that it conflicts with. */
function crossCheck(config: Omit<Parsed, never>, context: z.RefinementCtx): void {
  const refuse = (path: (string | number)[], message: string) =>
    context.addIssue({ code: "custom", path, message });
  const { control, data, http, migration, api, dataDir } = config;
  const address = parseListen(http.listen);
  if (address !== undefined && !isLoopback(address) && http.tls === undefined) {
    const remedy = "set http.tls, or listen on 127.0.0.1 behind a proxy or an ssh tunnel";
    refuse(["http", "listen"], `without TLS, others on the network could read the tokens: ${remedy}`);
  }
  if (control.listen === data.listen && parseListen(data.listen)?.port !== 0) {
    refuse(["data", "listen"], "must differ from control.listen: each needs its own port");
  }
  for (const [name, { listen, announce }] of Object.entries(
    config.router.openPorts ? { control, data } : {},
  )) {
    const own = parseListen(listen);
    if (own !== undefined && (own.port === 0 || isLoopback(own) || own.host.includes(":"))) {
      refuse(
        ["router", "openPorts"],
        `needs a fixed port and 0.0.0.0 or an IPv4 address of the LAN in ${name}.listen`,
      );
    }
    if (announce?.length === 0)
      refuse(["router", "openPorts"], `has no effect while ${name}.announce is none`);
  }
  for (const kind of ["libvirt", "xen"] as const) {
    if (config[kind].volumeGroup === undefined || config[kind].zfsDataset === undefined) continue;
    refuse(
      [kind, "zfsDataset"],
      `cannot be set together with ${kind}.volumeGroup: arriving disks go to one place`,
    );
  }
  if (migration.reconnectDelayMs.min > migration.reconnectDelayMs.max) {
    refuse(["migration", "reconnectDelayMs", "min"], "must not exceed migration.reconnectDelayMs.max");
  }
  if (migration.stallTimeoutMs <= migration.reconnectDelayMs.min) {
    refuse(["migration", "stallTimeoutMs"], "must exceed migration.reconnectDelayMs.min");
  }
  try {
    checkSocketPath(api.socketPath ?? join(dataDir, "api.sock"));
  } catch (error) {
    refuse(api.socketPath === undefined ? ["dataDir"] : ["api", "socketPath"], messageOf(error));
  }
}
