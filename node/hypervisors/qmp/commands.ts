/**
 * The QMP commands that we use, with their arguments and results: only the fields that we set or read. QEMU's reference
 * (qemu-qmp-ref) has the rest. QEMU's results are not validated here; the code that uses a field checks it.
 */

export type BlockdevOptions = { driver: string; "node-name"?: string } & Record<string, unknown>;

export type DirtyBitmapInfo = {
  name?: string;
  /** The amount of dirty data, in bytes. */
  count: number;
  granularity: number;
  recording: boolean;
  busy: boolean;
  persistent: boolean;
  inconsistent?: boolean;
};

export type BlockNodeInfo = {
  "node-name"?: string;
  drv: string;
  file: string;
  ro: boolean;
  detect_zeroes: string;
  /** The `file` of the node that holds the image's backing file. */
  backing_file?: string;
  /** False for a node of a received VM that does not run yet. QEMU before version 10 leaves this field out. */
  active?: boolean;
  cache: { writeback: boolean; direct: boolean; "no-flush": boolean };
  "dirty-bitmaps"?: readonly DirtyBitmapInfo[];
  image: ImageInfo;
};

export type ImageInfo = {
  filename: string;
  format: string;
  "virtual-size": number;
  "backing-filename"?: string;
  /** The backing file, or the node below a filter. Missing in a `flat` list. */
  "backing-image"?: ImageInfo;
  snapshots?: readonly { name: string }[];
};

/** QEMU lists a finished job as `concluded`, and keeps its id taken until the job is dismissed. */
export type JobInfo = { id: string; type: string; status: string; error?: string };

/**
 * A block device of the guest. `qdev`: the name of the device in QEMU. `inserted`: the block node that it uses.
 * `io-status` is set for a device that stops its guest when a request fails.
 */
export type BlockInfo = {
  device: string;
  qdev?: string;
  inserted?: BlockNodeInfo;
  "io-status"?: "ok" | "failed" | "nospace";
};

export type RunState = { status: string; running: boolean };

export type MigrationInfo = {
  status?: string;
  "error-desc"?: string;
  /** Why QEMU cannot migrate this guest; known before a migration begins. */
  "blocked-reasons"?: readonly string[];
  "total-time"?: number;
  downtime?: number;
  ram?: {
    transferred: number;
    remaining: number;
    total: number;
    duplicate: number;
    normal: number;
    "dirty-pages-rate"?: number;
    "dirty-sync-count": number;
    "page-size"?: number;
    mbps?: number;
  };
  /** `pages`: those that QEMU has found in its cache. `bytes`: what they took in the stream. */
  "xbzrle-cache"?: { pages: number; bytes: number };
};

type Command<Arguments, Return = Record<string, never>> = { arguments: Arguments; return: Return };
type BitmapOf = { node: string; name: string };
/** A bitmap to merge into another one: by name if both belong to the same node, otherwise with its node. */
type BitmapSource = string | BitmapOf;

export type TransactionAction =
  | { type: "block-dirty-bitmap-add"; data: BitmapOf & { granularity?: number; disabled?: boolean } }
  | { type: "block-dirty-bitmap-remove"; data: BitmapOf }
  | { type: "block-dirty-bitmap-clear"; data: BitmapOf }
  | { type: "block-dirty-bitmap-enable"; data: BitmapOf }
  | { type: "block-dirty-bitmap-disable"; data: BitmapOf }
  | {
      type: "block-dirty-bitmap-merge";
      data: { node: string; target: string; bitmaps: readonly BitmapSource[] };
    };

export type QmpCommands = {
  qmp_capabilities: Command<undefined>;
  "query-version": Command<undefined, { qemu: { major: number; minor: number; micro: number } }>;
  "query-name": Command<undefined, { name?: string }>;
  "query-qmp-schema": Command<undefined, readonly unknown[]>;
  "query-uuid": Command<undefined, { UUID: string }>;
  /** `enabled`: KVM runs the guest. Otherwise QEMU emulates the guest's processor. */
  "query-kvm": Command<undefined, { enabled: boolean; present: boolean }>;
  "query-iothreads": Command<undefined, readonly { id: string }[]>;
  "query-vm-generation-id": Command<undefined, { guid: string }>;
  "query-status": Command<undefined, RunState>;
  "query-cpus-fast": Command<undefined, readonly { "qom-path": string; "thread-id": number }[]>;
  "calc-dirty-rate": Command<{ "calc-time": number; "sample-pages": number }>;
  /** `dirty-rate` is in MiB per second. */
  "query-dirty-rate": Command<undefined, { status: string; "dirty-rate"?: number }>;
  "x-query-roms": Command<undefined, { "human-readable-text": string }>;
  "x-query-ramblock": Command<undefined, { "human-readable-text": string }>;
  /** `path`: the virtio device inside a virtio card. The features have the form "NAME: explanation". */
  "x-query-virtio-status": Command<
    { path: string },
    { "guest-features": { "dev-features": readonly string[] } }
  >;
  "x-blockdev-set-iothread": Command<{ "node-name": string; iothread: string }>;
  "qom-get": Command<{ path: string; property: string }, unknown>;
  "qom-set": Command<{ path: string; property: string; value: unknown }>;
  stop: Command<undefined>;
  cont: Command<undefined>;
  quit: Command<undefined>;
  system_powerdown: Command<undefined>;
  system_reset: Command<undefined>;
  "set-action": Command<{ reboot?: string; shutdown?: string; panic?: string; watchdog?: string }>;
  "human-monitor-command": Command<{ "command-line": string }, string>;
  "announce-self": Command<{ initial: number; max: number; rounds: number; step: number }>;

  "query-block": Command<undefined, readonly BlockInfo[]>;
  "query-named-block-nodes": Command<{ flat?: boolean }, readonly BlockNodeInfo[]>;
  "blockdev-add": Command<BlockdevOptions>;
  "blockdev-del": Command<{ "node-name": string }>;
  "blockdev-reopen": Command<{ options: readonly BlockdevOptions[] }>;
  /** Without a node's name, it applies to all nodes. */
  "blockdev-set-active": Command<{ "node-name"?: string; active: boolean }>;
  "blockdev-mirror": Command<{
    "job-id": string;
    device: string;
    target: string;
    sync: "full" | "top" | "none";
  }>;
  "blockdev-backup": Command<{
    "job-id": string;
    device: string;
    target: string;
    sync: "full" | "incremental" | "none";
    bitmap?: string;
  }>;
  "block-stream": Command<{
    "job-id": string;
    device: string;
    "base-node": string;
    "backing-file": string;
    "backing-mask-protocol"?: boolean;
  }>;
  "blockdev-create": Command<{ "job-id": string; options: BlockdevOptions }>;
  "query-jobs": Command<undefined, readonly JobInfo[]>;
  "job-cancel": Command<{ id: string }>;
  "job-pause": Command<{ id: string }>;
  "job-resume": Command<{ id: string }>;
  "job-dismiss": Command<{ id: string }>;
  "x-debug-query-block-graph": Command<
    undefined,
    {
      nodes: readonly { id: number; name: string }[];
      edges: readonly { parent: number; child: number; name: string }[];
    }
  >;
  block_resize: Command<{ "node-name": string; size: number }>;

  "block-dirty-bitmap-add": Command<
    BitmapOf & { granularity?: number; disabled?: boolean; persistent?: boolean }
  >;
  "block-dirty-bitmap-remove": Command<BitmapOf>;
  "block-dirty-bitmap-clear": Command<BitmapOf>;
  "block-dirty-bitmap-enable": Command<BitmapOf>;
  "block-dirty-bitmap-disable": Command<BitmapOf>;
  "block-dirty-bitmap-merge": Command<{ node: string; target: string; bitmaps: readonly BitmapSource[] }>;
  "x-debug-block-dirty-bitmap-sha256": Command<BitmapOf, { sha256: string }>;
  transaction: Command<{ actions: readonly TransactionAction[] }>;

  /**
   * `getfd` and `add-fd` take a file descriptor, which is sent together with the command: see
   * `QmpClient.executeWith`.
   */
  getfd: Command<{ fdname: string }>;
  "add-fd": Command<{ opaque?: string }, { "fdset-id": number; fd: number }>;
  "remove-fd": Command<{ "fdset-id": number }>;

  "nbd-server-start": Command<{
    addr:
      | { type: "unix"; data: { path: string } }
      | { type: "inet"; data: { host: string; port: string } }
      | { type: "fd"; data: { str: string } };
    "tls-creds"?: string;
    "max-connections"?: number;
  }>;
  /** Stops QEMU's NBD server, and ends all of its exports. */
  "nbd-server-stop": Command<undefined>;
  "block-export-add": Command<{
    type: "nbd";
    id: string;
    "node-name": string;
    name: string;
    writable?: boolean;
    bitmaps?: readonly string[];
  }>;
  "query-block-exports": Command<undefined, readonly { id: string; type: string; "node-name": string }[]>;

  /**
   * Ends a job such as `blockdev-mirror`, which copies a disk. If the copy has caught up with the disk, both are
   * equal when the job has ended. With `job-cancel` they might differ.
   */
  "block-job-cancel": Command<{ device: string; force?: boolean }>;

  migrate: Command<{ uri: string }>;
  "migrate-incoming": Command<{ uri: string }>;
  "migrate-continue": Command<{ state: string }>;
  migrate_cancel: Command<undefined>;
  "query-migrate": Command<undefined, MigrationInfo>;
  "migrate-set-capabilities": Command<{ capabilities: readonly { capability: string; state: boolean }[] }>;
  "migrate-set-parameters": Command<Record<string, number | string | boolean>>;
  "query-migrate-parameters": Command<undefined, Readonly<Record<string, unknown>>>;
};

export type QmpCommandName = keyof QmpCommands;
export type QmpReturn<Name extends QmpCommandName> = QmpCommands[Name]["return"];
/** The arguments of `execute` after the command's name: one for commands that take arguments, none for the others. */
export type QmpArguments<Name extends QmpCommandName> = QmpCommands[Name]["arguments"] extends undefined
  ? []
  : [arguments: QmpCommands[Name]["arguments"]];
