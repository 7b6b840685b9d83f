/** Errors about this host itself: its cluster, its stored data, its daemon. */

import { toType } from "../../protocol/command-text.ts";
import { DAEMON_START } from "./daemon-start.ts";
import { entry } from "./error-entry.ts";

/** Errors when joining a cluster, or when reading the file in which this host keeps its cluster. */
const CLUSTER = {
  CLUSTER_NONE: entry<Record<string, never>>(
    1,
    "This host belongs to no cluster.",
    () => "this host belongs to no cluster",
    () => "`sojourn join` joins one; `sojourn init` makes a new one while the daemon is down",
  ),
  CLUSTER_ALREADY: entry<{ cluster: string; members: number }>(
    1,
    "This host is a member of another cluster, which has other hosts.",
    ({ cluster, members }) => `this host is one of ${members} members of cluster ${cluster.slice(0, 16)}`,
    () => "a host belongs to one cluster: for a second one, run another daemon with another data folder",
  ),
  TOKEN_INVALID: entry<{ reason: string }>(
    2,
    "The text is not an invitation token.",
    ({ reason }) => `the token cannot be read: ${reason}`,
    () => "copy the whole token again; `sojourn invite` on a member makes a new one",
  ),
  JOIN_REFUSED: entry<{ host: string; reason: string }>(
    1,
    "A member refused to admit this host.",
    ({ host, reason }) => `${host} did not let this host in: ${reason}`,
    () => "`sojourn invite` on a member makes a new token; that member's log says more",
  ),
  OPERATOR_KEY_NEEDED: entry<{ key: string }>(
    1,
    "The cluster requires the operator's key to sign this change.",
    ({ key }) => `the operator's key ${key} has to sign this; nothing was changed`,
    () => "add `--operator-key FILE`, with the file that holds the key",
  ),
  OPERATOR_KEY_OTHER: entry<{ key: string; given: string }>(
    1,
    "The cluster uses a different operator's key.",
    ({ key, given }) => `this host trusts the operator's key ${key}, not ${given}`,
    () =>
      "use that key's file; if it is lost, `sojourn operator-key FILE --replace` on each host makes them trust a new one",
  ),
  OPERATOR_KEY_UNUSABLE: entry<{ file: string; reason: string }>(
    2,
    "The file with the operator's key cannot be used.",
    ({ file, reason }) => `${file} cannot be used as an operator's key: ${reason}`,
    () => "`sojourn operator-key FILE` makes a new key if there is no such file",
  ),
  CLUSTER_FILE_EXPOSED: entry<{ file: string; mode: string }>(
    1,
    "Other users of this machine can read the cluster's secrets.",
    ({ file, mode }) => `${file} holds the cluster's secrets, and other users may read it (mode ${mode})`,
    ({ file }) =>
      `${toType`chmod 600 ${file}`}; if someone may have read it, \`sojourn rotate-secret --overlap 0s\``,
  ),
  CLUSTER_FILE_CORRUPT: entry<{ file: string; reason: string }>(
    1,
    "The file with this host's cluster cannot be read.",
    ({ file, reason }) => `${file} cannot be read (${reason})`,
    () => "move the file away, and run `sojourn join` with a new token from `sojourn invite` on a member",
  ),
} as const;

/**
 * Errors with the data on this host's disks. For most of them, the code in `storage/` writes the whole message,
 * including the remedy, as `reason`.
 */
const STORED = {
  DATA_FOLDER_LOCKED: entry<{ reason: string }>(
    1,
    "Another daemon uses the data folder.",
    ({ reason }) => reason,
  ),
  DOMAIN_OUTDATED: entry<{ domain: string; states: string }>(
    4,
    "This host has an older state of the VM than it had before, for example from a backup of its data folder.",
    ({ domain, states }) => `${domain} is out of date on this host, and was left unchanged: ${states}`,
    ({ domain }) => `${toType`sojourn recover ${domain}`} says how to choose a copy`,
  ),
  DATA_FOLDER_CORRUPT: entry<{ reason: string }>(1, "The data folder is damaged.", ({ reason }) => reason),
  DATA_FOLDER_VERSION: entry<{ reason: string }>(
    1,
    "A newer version of sojourn, or another program, wrote the data folder.",
    ({ reason }) => reason,
  ),
  DATA_FOLDER_FULL: entry<{ reason: string }>(
    1,
    "No space is left for this host's metadata.",
    ({ reason }) => reason,
  ),
  DATA_FOLDER_UNAVAILABLE: entry<{ reason: string }>(
    1,
    "The data folder cannot be used.",
    ({ reason }) => reason,
  ),
  DATA_FOLDER_MOVED: entry<{ domains: readonly string[]; before: string; now: string; remedy: string }>(
    1,
    "The data folder was moved or copied while its guests were running.",
    ({ domains, before, now }) =>
      `the data folder has moved from ${before} to ${now} since ${domains.join(", ")} started: these guests keep running, and still use the disks below ${before}`,
    ({ remedy }) => remedy,
  ),
  FILE_MISSING: entry<{ path: string }>(
    1,
    "A file or device does not exist, usually that of a disk.",
    ({ path }) => `there is no ${path}`,
    () =>
      "put it back, or mount its file system; `sojourn replicas` shows which hosts have an older replica of a lost disk",
  ),
  FILE_UNUSABLE: entry<{ path: string; reason: string; remedy?: string }>(
    1,
    "Sojourn cannot use a file, or its file system is not mounted.",
    ({ path, reason }) => `${path} cannot be used: ${reason}`,
    ({ remedy }) =>
      remedy ??
      "the daemon's user must be able to read and write it, and a disk must be a raw file or a block device",
  ),
  STORAGE_FAILED: entry<{ reason: string; remedy?: string }>(
    1,
    "A disk of this host is full, or has read or write errors.",
    ({ reason }) => `a disk of this host failed: ${reason}`,
    ({ remedy }) => remedy ?? "`df -h` and `dmesg` say which one, and why",
  ),
  RECORD_CORRUPT: entry<{ reason: string }>(
    1,
    "One stored record cannot be read; the others are intact.",
    ({ reason }) => reason,
    () => "copy the data folder aside and report this; the other records are intact",
  ),
  FOLDER_UNGUARDED: entry<{ path: string; reason: string; remedy: string }>(
    1,
    "Another user of this machine can change the data folder, or a folder above it.",
    ({ path, reason }) =>
      `${path} ${reason}, who could take over this daemon: the daemon trusts the settings, keys and hooks there`,
    ({ remedy }) =>
      `${remedy}; if it has to stay as it is, name another data folder with --data-dir, or start with \`sojourn up --trust-folder\``,
  ),
  KERNELS_UNGUARDED: entry<{ path: string; reason: string; remedy: string }>(
    1,
    "Every user of this machine can change the kernel that the new VM would boot.",
    ({ path, reason }) => `${path} ${reason}, and the new VM would boot a kernel from there`,
    ({ remedy }) => remedy,
  ),
  HOST_KEY_MISSING: entry<{ file: string }>(
    2,
    "The data folder of a service has no host's key, for example because its file system is not mounted.",
    ({ file }) => `there is no ${file}, and without it this machine would start as a new host`,
    () =>
      "mount the data folder's file system, or set up a new host with `sojourn init` or `sojourn join`; then `systemctl start sojourn sojourn-domains`",
  ),
  HOST_KEY_EXPOSED: entry<{ file: string; mode: string }>(
    1,
    "Other users of this machine can read this host's key.",
    ({ file, mode }) => `${file} holds this host's key, and other users may read it (mode ${mode})`,
    ({ file }) =>
      `${toType`chmod 600 ${file}`}; if someone may have read it, revoke this host, move the file away and join again: that makes a new key`,
  ),
  HOST_KEY_CORRUPT: entry<{ file: string; reason: string }>(
    1,
    "This host's key cannot be read.",
    ({ file, reason }) => `${file} is not a host key (${reason})`,
    () => "restore it from a backup; or move it away and `sojourn join` again, which makes a new key",
  ),
} as const;

/** Errors of the running daemon itself. */
const OURSELVES = {
  LISTEN_FAILED: entry<{ reason: string }>(
    1,
    "The daemon cannot listen on an address of its configuration.",
    ({ reason }) => reason,
    () =>
      "`ss -ltnp` shows which program uses it: stop that program, or change `control.listen`, `data.listen` or `http.listen` in config.json",
  ),
  HTTP_OFF: entry<Record<string, never>>(
    1,
    "This host has no HTTP interface.",
    () => "this host's page and HTTP interface are turned off",
    () => "remove http.listen from config.json, and restart the daemon",
  ),
  HTTP_PORT_TAKEN: entry<{ address: string }>(
    1,
    "Another program uses the port of this host's HTTP interface, which waits for it.",
    ({ address }) =>
      `another program listens on ${address}, and gets the tokens that scripts send there; the page and the HTTP interface wait for the port`,
    () =>
      "`ss -ltnp` shows which program it is: stop it, or change `http.listen` in config.json; replace tokens that it may have got (`sojourn token remove`)",
  ),
  HOST_SHORT: entry<{ lacks: string; remedy: string }>(
    1,
    "The operating system refuses the daemon more files, processes or memory.",
    ({ lacks }) => `this host has no ${lacks} left for the daemon; running VMs go on`,
    ({ remedy }) => remedy,
  ),
  FAULT_INJECTED: entry<{ point: string }>(
    1,
    "A fault that a test has injected was triggered.",
    ({ point }) => `a test has injected a failure at ${point}`,
    () => "nothing to do: a test injected this fault",
  ),
  DATA_PROCESS_DOWN: entry<Record<string, never>>(
    1,
    "The daemon's data process died and is being started again.",
    () => "the daemon's data process is being started again, and has not answered",
    () => "run this again in a moment; running VMs go on, and `sojourn list` shows them",
  ),
  DATA_PROCESS_SILENT: entry<Record<string, never>>(
    1,
    "The daemon's data process does not answer, mostly because it waits for a disk.",
    () => "the daemon's data process does not answer; it may wait for a disk that is frozen or hangs",
    () =>
      "running VMs continue when the disk responds again, and `sojourn list` shows them; then run this again",
  ),
  STOPPING: entry<Record<string, never>>(
    1,
    "The daemon is being stopped.",
    () => "the daemon is being stopped",
    () => `${DAEMON_START} starts it again; then repeat this`,
  ),
  INTERNAL: entry<{ reason: string }>(
    1,
    "An unexpected failure.",
    ({ reason }) => `an unexpected failure: ${reason}`,
    () => "the daemon's log says more; please report it",
  ),
} as const;

export const HOST_ERRORS = { ...CLUSTER, ...STORED, ...OURSELVES } as const;
