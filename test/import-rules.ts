/**
 * The rules about imports: which folders of the repository, which parts of the daemon and which files may import which
 * others. Each function gets a file and returns a sentence for each violation. `tidy.test.ts` applies them.
 */

import { dirname } from "node:path";
import { codeOf, importsOf, isFolder, type SourceFile } from "./sources.ts";

/** From which other folders of the repository a folder may import. */
const MAY_IMPORT: Record<string, readonly string[]> = {
  protocol: [],
  storage: ["protocol"],
  node: ["protocol", "storage"],
  testnet: ["protocol", "storage", "node"],
  test: ["protocol", "storage", "node", "testnet"],
};

/** Parts of the daemon that must not import each other. Only the files that start the daemon import them all. */
const STRANGERS = ["node/hypervisors/", "node/data/attachment/", "node/transport/"];

/** Clients of QEMU's monitor and of the kernel's block devices, which attachments use, too. */
const HOST_INTERFACES = ["node/hypervisors/qmp/", "node/hypervisors/kernel/"];

/** For each folder of `node/`, the folders that it must never import: see protocol/internals/architecture.md. */
const ROOMS_NEVER_IMPORTED: Record<string, readonly string[]> = {
  api: ["archive", "data", "cli"],
  archive: ["api", "control", "transport", "cli"],
  control: ["api", "archive", "data", "cli"],
  data: ["api", "archive", "control", "cli"],
  formats: ["api", "archive", "control", "data", "transport", "cli"],
  hypervisors: ["api", "control", "data", "cli", "test-guest"],
  "test-guest": ["api", "control", "data", "transport", "cli"],
  fencing: ["api", "contract", "control", "data", "ipc", "transport", "cli", "config", "errors"],
  switch: ["api", "contract", "control", "data", "ipc", "transport", "cli", "config", "errors"],
  ipc: ["api", "control", "data", "cli"],
  page: ["api", "control", "data", "ipc", "transport", "cli"],
  contract: ["api", "control", "data", "ipc", "transport", "cli"],
  transport: ["api", "contract", "control", "data", "ipc", "cli", "test-guest"],
  config: ["api", "contract", "control", "data", "ipc", "transport", "cli"],
  errors: ["api", "contract", "control", "data", "ipc", "transport", "cli"],
  system: ["api", "contract", "control", "data", "ipc", "transport", "cli", "config"],
};

/**
 * The files of the daemon that the command line may import: those for connecting to the daemon, and those that must
 * also work while none runs.
 */
export const CLI_MAY_IMPORT = [
  "node/contract/api.ts",
  "protocol/failover/claim.ts",
  "node/contract/caller-name.ts",
  "node/contract/check-words.ts",
  "node/contract/client.ts",
  "node/contract/drain.ts",
  "node/contract/fields.ts",
  "node/contract/named-host.ts",
  "node/contract/unlisted.ts",
  "node/contract/methods.ts",
  "protocol/errors.ts",
  "protocol/issue-words.ts",
  "protocol/names.ts",
  "node/contract/nearest-host.ts",
  "node/contract/network-words.ts",
  "node/contract/network-dependence.ts",
  "node/contract/replication-notes.ts",
  "node/contract/report-notes.ts",
  "node/contract/start-words.ts",
  "node/contract/way-back.ts",
  "protocol/labels.ts",
  "node/config/service-folder.ts",
  "node/config/socket-path.ts",
  "node/config/typed-paths.ts",
  "node/errors/control-errors.ts",
  "node/errors/daemon-start.ts",
  "node/errors/errors.ts",
  "node/errors/told-errors.ts",
  "node/system/durations.ts",
  "node/system/local-time.ts",
  "node/system/retention.ts",
  "protocol/backup-schedule.ts",
  "node/system/accounts.ts",
  "node/system/escaped-json.ts",
  "node/system/nearest-name.ts",
  "node/system/own-user.ts",
  "node/system/printable.ts",
  "node/system/run.ts",
  "node/system/process-start.ts",
  "node/system/bandwidth-text.ts",
  "node/system/sizes.ts",
  "storage/queues.ts",
  "node/version.ts",
  "node/config/data-folder.ts",
  "node/config/drained-file.ts",
  // For `init`, `join` and `up`: they read and write the configuration, the key and the cluster before there is a
  // daemon.
  "node/config/config.ts",
  "node/config/setting-warnings.ts",
  "node/config/config-file.ts",
  "node/config/config-flags.ts",
  "node/config/config-text.ts",
  "node/config/private-folder.ts",
  "node/config/hooks-folder.ts",
  // For reading files that users provide.
  "node/config/handed-json.ts",
  "node/system/handed-text.ts",
  "node/transport/identity.ts",
  "node/config/listen.ts",
  "node/system/held-port.ts",
  "node/config/package-places.ts",
  "node/system/package-manager.ts",
  "node/daemon.ts",
  "node/control/cluster/local.ts",
  // For `operator-key` and `revoke`, which sign with a key that the daemon must never see.
  "node/control/cluster/operator-signing.ts",
  // For `history --chain`, which checks a chain of custody on any machine.
  "node/control/recovery/chain-report.ts",
  // For `repair`, which works on a folder that no daemon can use.
  "node/control/recovery/repair.ts",
  "node/hypervisors/libvirt/elsewhere.ts",
  "node/hypervisors/kinds.ts",
  "node/hypervisors/guest-console.ts",
  // For `export` and `import`, which have a file and a passphrase that the daemon never sees.
  "node/formats/export/file-link.ts",
  "node/archive/export/file-reader.ts",
  "node/archive/export/file-writer.ts",
  // For `backup --to`, which writes to a folder of this host with its user's permissions.
  "node/archive/backup/folder-run.ts",
  "node/contract/backup-steps.ts",
  // For `restore --from`, which reads such a folder.
  "node/archive/backup/folder-source.ts",
  "node/archive/backup/folder-server.ts",
  // For `check --from`.
  "node/archive/backup/folder-report.ts",
  "node/system/closing.ts",
  // For `nbd-serve`, which runs Sojourn's NBD server without a daemon.
  "storage/nbd/serve-file.ts",
  "protocol/units.ts",
  "protocol/pause-policy.ts",
  "protocol/command-text.ts",
];

/** Classes that implement an interface, and where they are. All other code in `node/` must use the interface. */
const ADAPTERS: Record<string, string> = {
  WasmHypervisor: "node/test-guest/",
  QemuHypervisor: "node/hypervisors/",
  XenHypervisor: "node/hypervisors/",
  Libp2pNetwork: "node/transport/",
  LevelMetadata: "storage/",
  NbdAttachment: "node/data/attachment/",
  QmpAttachment: "node/data/attachment/",
  DmAttachment: "node/data/attachment/",
};

const COMPOSITION_ROOTS = ["node/daemon.ts", "node/data/main.ts", "node/data/hypervisors.ts"];

/** Other files that may use a class of `ADAPTERS` directly, each with the reason. */
export const ADAPTER_EXCEPTIONS: Record<string, readonly string[]> = {
  // `repair` runs without a daemon, so it has to open the database itself.
  "node/control/recovery/repair.ts": ["LevelMetadata"],
};

/** Imports go only one way between the folders of the repository. */
export function importsAgainstDirection({ path, text }: SourceFile): string[] {
  const from = path.split("/")[0]!;
  return importsOf({ path, text }).flatMap(({ target }) => {
    const to = target?.split("/")[0];
    if (target === undefined || to === undefined || to === from || !isFolder(to)) return [];
    return MAY_IMPORT[from]!.includes(to) ? [] : [`${path} imports ${target}`];
  });
}

/** The daemon's two processes do not import each other, and shared folders import neither. */
export function importsOfOtherRooms(file: SourceFile): string[] {
  const room = /^node\/([\w-]+)\//.exec(file.path)?.[1] ?? "";
  return importsOf(file).flatMap(({ target }) => {
    const other = /^node\/([\w-]+)\//.exec(target ?? "")?.[1];
    const isRefused = other !== undefined && ROOMS_NEVER_IMPORTED[room]?.includes(other);
    return isRefused ? [`${file.path} imports ${target}`] : [];
  });
}

/** Returns each pair of folders that lie side by side and import each other, with one import of each direction. */
export function foldersInCircles(files: readonly SourceFile[]): string[] {
  const imports = new Map<string, string>();
  for (const file of files) {
    for (const { target = file.path } of importsOf(file)) {
      const [from, to] = [dirname(file.path).split("/"), dirname(target).split("/")];
      const fork = from.findIndex((name, depth) => name !== to[depth]);
      if (fork < 0 || fork >= to.length) continue;
      const pair = [from, to].map((path) => path.slice(0, fork + 1).join("/"));
      imports.set(pair.join(" "), `${file.path} imports ${target}`);
    }
  }
  return [...imports].flatMap(([pair, example]) => {
    const [from, to] = pair.split(" ") as [string, string];
    const back = imports.get(`${to} ${from}`);
    return from < to && back !== undefined ? [`${example}, and ${back}`] : [];
  });
}

/** Hypervisors, attachments and the network do not import each other. */
export function importsOfStrangers(file: SourceFile): string[] {
  const own = STRANGERS.find((folder) => file.path.startsWith(folder));
  if (own === undefined) return [];
  return importsOf(file).flatMap(({ target }) => {
    if (HOST_INTERFACES.some((folder) => target?.startsWith(folder))) return [];
    const other = STRANGERS.find((folder) => target?.startsWith(folder));
    return other === undefined || other === own ? [] : [`${file.path} imports ${target}`];
  });
}

/** The command line imports only the listed files of the daemon. */
export function importsOfDaemon(file: SourceFile): string[] {
  // Apply this rule only to files directly in `node/cli/`. Its subfolders are for `doctor` and `setup`, which
  // examine and prepare a host before there is a daemon, and so need more of the code.
  if (!/^node\/cli\/[\w-]+\.ts$/.test(file.path)) return [];
  return importsOf(file).flatMap(({ target }) => {
    if (target === undefined || target.startsWith("node/cli/")) return [];
    return CLI_MAY_IMPORT.includes(target) ? [] : [`${file.path} imports ${target}`];
  });
}

/** Only the files that start the daemon name the classes that implement an interface. */
export function namedAdapters(file: SourceFile): string[] {
  if (!file.path.startsWith("node/") || COMPOSITION_ROOTS.includes(file.path)) return [];
  const code = codeOf(file.text);
  return Object.entries(ADAPTERS).flatMap(([name, home]) => {
    const mayName = file.path.startsWith(home) || ADAPTER_EXCEPTIONS[file.path]?.includes(name);
    return !mayName && new RegExp(`\\b${name}\\b`).test(code) ? [`${file.path} names ${name}`] : [];
  });
}

const GATE = "node/data/domains/disks/gate/";

/** The files that may delete, rename, truncate or open for writing without the gate, by what they do that to. */
export const UNGATED: Record<string, readonly string[]> = {
  "logs, checksums and notes beside a disk": [
    "data/attachment/grown-log",
    "data/backup/backup-marks",
    "data/domains/changes/managed-disks",
    "data/domains/copies/kept-memory",
    "data/domains/copies/left-over",
    "data/domains/copies/purge",
    "data/domains/disks/guest-files",
    "data/domains/disks/host-sums",
    "data/migration/destination/incoming-domain",
    "data/quiesce/freezer",
    "data/domains/copies/renamed-copies",
    "data/recovery/ownership",
    "data/replication/sets-at-stop",
    "data/restore/switch-disks",
    "formats/backup/backup-list",
  ],
  "undo logs and kept blocks in the data folder, which no VM can use": [
    "data/check/kept-blocks",
    "data/domains/copies/undo-files",
  ],
  "a folder whose images the gate has deleted": ["data/restore/replaced-states"],
  "their own unfinished work": [
    "data/attachment/copy-file",
    "data/domains/changes/new-vbd",
    "data/domains/changes/vbd-image",
    "data/domains/disks/deleted-disks",
    "data/domains/guests/live-imports",
    "data/domains/host-domains",
    "data/recovery/fallback",
    "data/replicas/set-aside",
    "data/restore/fetch-disks",
    "data/restore/pending-restores",
    "data/snapshot/spool",
    "formats/backup/image-blocks",
    "hypervisors/volume-stores",
  ],
  "the first name of a file that has got a second one": [
    "data/domains/changes/change-domain",
    "data/domains/changes/release",
  ],
  "a live disk, for its guest or for `resize`": [
    "data/attachment/nbd-attachment",
    "data/domains/changes/resize-vbd",
  ],
  "it opens what the gate's handle names": ["data/attachment/copy-attachment"],
  "the scratch disks of a test": [
    "data/trials/trial-remains",
    "hypervisors/libvirt/self-test",
    "hypervisors/libvirt/trial-guest",
    "hypervisors/xen/trial-guest",
  ],
  "firmware state, which is named by its VM's UUID": ["hypervisors/libvirt/firmware-state"],
  "sockets, pipes, and the state of a hypervisor": [
    "data/attachment/qmp/bitmap-reader",
    "data/backup/backups",
    "hypervisors/bounded-logs",
    "hypervisors/domain-folder",
    "hypervisors/kernel/loop-device",
    "hypervisors/kernel/nbd-socket",
    "hypervisors/kernel/tracker/build",
    "hypervisors/kernel/write-tracker",
    "hypervisors/libvirt-starts",
    "hypervisors/libvirt/defined-marks",
    "hypervisors/libvirt/earlier-stays",
    "hypervisors/libvirt/elsewhere",
    "hypervisors/libvirt/held-starts",
    "hypervisors/libvirt/restore-pipe",
    "hypervisors/marks",
    "hypervisors/qemu/opened-parts",
    "hypervisors/qemu/outgoing-stream",
    "hypervisors/qmp/activation",
    "hypervisors/qmp/libvirt-locks",
    "hypervisors/watched-cap",
    "hypervisors/xen/config-file",
    "hypervisors/xen/kept-uuids",
    "hypervisors/xen/own-programs",
    "hypervisors/xen/save-helper",
    "hypervisors/xen/xen-hypervisor",
    "hypervisors/xen/xen-qdisks",
    "hypervisors/xen/xen-vbds",
    "hypervisors/xen/xl-monitor",
  ],
};

/** Only the gate may destroy a stored disk (architecture.md rule 11). `excepted`: the files that have a reason. */
export function waysAroundGate(
  { path, text }: SourceFile,
  excepted = Object.values(UNGATED).flat(),
): string[] {
  if (!/^node\/(data|formats|hypervisors)\//.test(path) || path.startsWith(GATE)) return [];
  const imported = [...text.matchAll(/^import (?!type )([^;]*) from "node:fs(?:\/promises)?";/gm)].map(
    ([, names]) => names,
  );
  const found = [
    // A whole module would bring all its functions along.
    ...imported.flatMap(
      (names) => names!.match(/^[^{]+|\b(?:rm|unlink|rename|f?truncate)(?:Sync)?\b/g) ?? [],
    ),
    ...(text.match(/\b(?:(?:FileBlock|DeviceBlock|Qcow2File)Store\.(?:open|create)|openUngated)\b/g) ?? []),
  ];
  const ways = [
    ...(excepted.includes(path.slice("node/".length, -".ts".length)) ? [] : found),
    ...(text.match(/\bnew WritableFile\b/g) ?? []),
  ];
  return ways.map((way) => `${path} uses ${way} without the gate`);
}

/** Other features ask `journal-queries.ts` about a migration's phase, and `own-copy.ts` about a copy's state. */
export function rawRecordReads({ path, text }: SourceFile): string[] {
  if (!/^(?:node|storage)\//.test(path)) return [];
  const code = codeOf(text);
  return RECORD_READERS.flatMap(({ read, owners, instead }) =>
    read.test(code) && !owners.test(path) ? [`${path} reads ${read.exec(code)![0]}: ask ${instead}`] : [],
  );
}

const RECORD_READERS = [
  {
    read: /\bjournal\s*\.list\b/,
    owners: /^storage\/metadata\/|\/(?:migration|recovery)\//,
    instead: "journal-queries.ts",
  },
  {
    read: /\barriving[?!]?\.left\b|\bdirtySince\b/,
    owners: /^storage\/metadata\/(?:records|own-copy)\.ts$|^node\/data\/replicas\//,
    instead: "own-copy.ts",
  },
];

/** Files that may call `import()`. Each does so when its process begins, or in a command that is over in a moment. */
const MAY_IMPORT_LATER: readonly RegExp[] = [
  // They load the command, or the daemon.
  /^node\/(?:bin|cli\/(?:main|commands|up)|api\/http\/http-interface)\.ts$/,
  // Long commands, before they begin their work.
  /^node\/cli\/(?:backup|served-disks|restore|check-folder|nbd-serve)\.ts$/,
  // Short commands.
  /^node\/cli\/(?:doctor|down|history|init|join|operator-key|register|repair|setup)(?:\.ts$|\/)/,
  // It is not installed.
  /^node\/test-guest\/guest\/build\.ts$/,
];

/**
 * A process that may outlive an update loads its code first, because the update renames the files of the build
 * (architecture.md rule 12). Code that it can do without may come later, with `import().catch()`.
 */
export function lateLoads({ path, text }: SourceFile): string[] {
  if (!/^(?:node|storage)\/(?!page\/)/.test(path)) return [];
  const code = codeOf(text);
  const imports = /(?<!typeof |[\w.#])import\(\s*(?:""|``|\w+)\s*\)(?!\.catch)/.test(code);
  const isAllowed = MAY_IMPORT_LATER.some((pattern) => pattern.test(path));
  const startsThread = /\bnew Worker\(/.test(code) && path !== "storage/blocks/thread-program.ts";
  return [
    ...(imports && !isAllowed ? [`${path} calls import(); import the file at the top`] : []),
    ...(startsThread ? [`${path} starts a thread from its file; use threadProgram`] : []),
  ];
}
