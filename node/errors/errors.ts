/**
 * The daemon's errors: one table of codes. Each entry has the meaning, the exit code, a message for the user that names
 * the VM, host or file, and the remedy.
 */
import { toType } from "../../protocol/command-text.ts";
import { formatSize } from "../system/sizes.ts";
import { BACKUP_ERRORS } from "./backup-errors.ts";
import { ApiError } from "./control-errors.ts";
import { type Entry, entry } from "./error-entry.ts";
import { joinAgain, STAY_OUT } from "./excluded-remedies.ts";
import { FAILOVER_ERRORS } from "./failover-errors.ts";
import { HOST_ERRORS } from "./host-errors.ts";
import { LAYER_ERRORS } from "./layer-errors.ts";
import { LEASE_ERRORS } from "./lease-errors.ts";
import { MAINTAIN_ERRORS } from "./maintain-errors.ts";
import { MIGRATION_ERRORS } from "./migration-errors.ts";
import { NETWORK_ERRORS } from "./network-errors.ts";
import { PEER_ERRORS } from "./peer-errors.ts";
import { REPLICATION_ERRORS } from "./replication-errors.ts";
import { SEEDING_ERRORS } from "./seeding-errors.ts";
import { TRIAL_ERRORS } from "./trial-errors.ts";

/** Errors in what the user provides: the command, the configuration, and files. */
const WORDS = {
  USAGE: entry<{ reason: string }>(
    2,
    "The command line is not valid.",
    ({ reason }) => reason,
    () => "see `sojourn help`",
  ),
  CONFIG_INVALID: entry<{ source: string; issues: readonly string[] }>(
    2,
    "The configuration is not valid.",
    ({ source, issues }) => `${source} is not valid: ${issues.join("; ")}`,
    () => "`sojourn init --reference` explains every option",
  ),
  SETUP_FOREIGN: entry<{ paths: readonly string[] }>(
    1,
    "A file that `setup` would write exists, and Sojourn did not write it.",
    ({ paths }) => `${paths.join(", ")}: there already, and not written by sojourn; nothing was changed`,
    ({ paths }) =>
      `look at ${paths.length === 1 ? "it" : "them"}, move away what you do not need, and run this again`,
  ),
  XL_CONFIG: entry<{ file: string; problems: readonly string[] }>(
    2,
    "An xl configuration has a setting or a name that cannot move to another host.",
    ({ file, problems }) => `the VM of ${file} cannot be taken over as it is: ${problems.join("; ")}`,
    () => "correct these lines in the file, or in a copy of it, and run this again; nothing was done",
  ),
  XL_AUTOSTART: entry<{ file: string; link: string }>(
    1,
    "The service xendomains would boot the VM, too, beside Sojourn.",
    ({ file, link }) =>
      `${link} makes xendomains boot a VM with the name or a disk of ${file} whenever this host boots, even while the VM runs on another host`,
    ({ link }) =>
      `${toType`rm ${link}`} if it is a link, or else move it out of that folder, and run this again: \`sojourn undrain\` boots this host's VMs instead`,
  ),
  XL_RUNNING: entry<{ name: string; reason?: string }>(
    1,
    "A VM of this name runs already, started by xl, and cannot be taken over while it runs.",
    ({ name, reason }) =>
      reason !== undefined
        ? `${name} stays with xl, and was not taken over while it runs: ${reason}`
        : `${name} is running under xl, and a second copy of it would write to the same disks`,
    ({ name }) =>
      `${toType`xl shutdown -w ${name}`} (with -F if the guest has no PV drivers), and run this again: Sojourn then boots ${name}`,
  ),
  SETUP_IN_USE: entry<{ domains: readonly string[]; reason?: string; remedy?: string }>(
    1,
    "This host has VMs that need what `end setup` would remove.",
    ({ domains, reason = "this host still has VMs" }) =>
      `${reason}${domains.length > 0 ? `: ${domains.join(", ")}` : ""}; nothing was changed`,
    ({ remedy }) =>
      remedy ?? "`sojourn drain --to HOST` moves them to another host; `sojourn drain` shuts them down",
  ),
  SETUP_SELINUX: entry<{ reason: string; remedy: string }>(
    1,
    "This host enforces SELinux, and a test VM could not use Sojourn's hook or sockets.",
    ({ reason }) => `the test for SELinux has failed, so the setup for libvirt was undone: ${reason}`,
    ({ remedy }) => remedy,
  ),
  DAEMON_NEEDED: entry<{ domains: readonly string[]; isHandedOver?: boolean }>(
    1,
    "The daemon serves the disks of running VMs, whose I/O would wait without it.",
    ({ domains, isHandedOver }) =>
      isHandedOver === true
        ? `the migration of ${domains.join(", ")} has not finished, and the destination still needs this daemon; nothing was changed`
        : `the disks of ${domains.join(", ")} are served by the daemon; nothing was changed`,
    ({ domains, isHandedOver }) =>
      isHandedOver === true
        ? "keep both hosts up until the migration has finished; if the destination is lost for good, `sojourn down` ends this daemon anyway"
        : `move ${domains.length === 1 ? "it" : "them"} away with \`sojourn drain --to HOST\`, or stop ${domains.length === 1 ? "it" : "them"} with \`sojourn drain\``,
  ),
  FAULTS_DISABLED: entry<{ spec: string }>(
    2,
    "This host's configuration does not allow fault points.",
    ({ spec }) => `"${spec}" would make this daemon fail on purpose, which its configuration does not allow`,
    () => 'set "faults": true on a test cluster; never in production',
  ),
} as const;

/** Returns a "did you mean" suffix for a message about an unknown name. */
function didYouMean(nearest: string | undefined): string {
  return nearest === undefined ? "" : `; did you mean "${nearest}"?`;
}

/** Returns the state's name for messages: "off" instead of "shutoff", which `list` shows. */
function spoken(state: string): string {
  return state === "shutoff" ? "off" : state;
}

/** Returns the command that the user must type first, so that the VM gets into the state `wanted`. */
function nextCommand(domain: string, { state, wanted }: { state: string; wanted: string }): string {
  if (wanted === "shutoff") return `${toType`sojourn stop ${domain}`} shuts it down`;
  const isOff = state === "shutoff" || state === "crashed";
  if (wanted === "running" && isOff) return `${toType`sojourn start ${domain}`} boots it`;
  return `${toType`sojourn show ${domain}`} tells what it waits for`;
}

const DOMAINS_AND_HOSTS = {
  DOMAIN_UNKNOWN: entry<{
    query: string;
    nearest?: string;
    unseen?: readonly string[];
    partial?: string;
    unregisteredIn?: string;
  }>(
    1,
    "No host of the cluster knows a VM of this name or id.",
    ({ query, nearest, unregisteredIn }) =>
      unregisteredIn === undefined
        ? `no VM is called "${query}"${didYouMean(nearest)}`
        : `${unregisteredIn} has ${query}, but it is not registered`,
    ({ query, unseen, partial, unregisteredIn }) => {
      if (unregisteredIn === "libvirt")
        return `${toType`sojourn create --from-libvirt ${query}`} registers it`;
      if (unregisteredIn !== undefined) return "`sojourn create --from-xl FILE` registers it";
      if (unseen !== undefined)
        return `if it is on ${unseen.join(" or ")}, this host does not see it, because their clocks differ: \`sojourn status\` says by how much`;
      if (partial === undefined) return "`sojourn list` shows all VMs";
      return `this host does not know all VMs of ${partial}: type the command there`;
    },
  ),
  DOMAIN_AMBIGUOUS: entry<{ query: string; matches: readonly string[] }>(
    1,
    "Several VMs have this name, or an id that begins with this text.",
    ({ query, matches }) => `"${query}" fits several VMs: ${matches.join(", ")}`,
    () =>
      "give the whole id; if two VMs have one name, `sojourn set ID --name NEWNAME` on its host renames one",
  ),
  DOMAIN_EXISTS: entry<{
    name: string;
    domain: string;
    host?: string;
    isCopy?: boolean;
    isRegistered?: boolean;
  }>(
    1,
    "A VM of this name exists.",
    ({ name, domain, host, isCopy, isRegistered }) => {
      if (isRegistered) return `that VM is registered already, as ${name}`;
      if (host === undefined) return `"${name}" is the name of VM ${domain}`;
      return `${host} has ${isCopy ? "an old replica of " : ""}another VM called "${name}", ${domain}`;
    },
    // `host` is set only if the name is taken at the destination of a migration.
    ({ name, domain, host, isCopy, isRegistered }) => {
      if (isRegistered) return `${toType`sojourn set ${name} --name NEWNAME`} renames it`;
      if (host === undefined) return "choose another name";
      if (isCopy) return `${toType`sojourn destroy ${domain} --purge`} on ${host} deletes that replica`;
      return `${toType`sojourn set ${domain} --name NEWNAME`} on ${host} renames that one`;
    },
  ),
  DOMAIN_ELSEWHERE: entry<{ domain: string; host: string; command?: string; isLost?: boolean }>(
    1,
    "The VM is on another host, and only that host can do this.",
    ({ domain, host, command, isLost }) => {
      if (isLost) return `${domain} is on ${host}, which is down or no longer a member`;
      return `${domain} is on ${host}${command === undefined ? "" : ", whose version takes no commands from other hosts"}`;
    },
    ({ domain, host, command, isLost }) => {
      if (isLost) return `${toType`sojourn recover ${domain}`} says how to run it again`;
      return `run ${command === undefined ? "this" : `\`${command}\``} on ${host}`;
    },
  ),
  DOMAIN_REPLACED: entry<{ name: string; domain: string; successor: string; host: string }>(
    1,
    "A restore has made another VM with this VM's MAC addresses, so the two must not both run.",
    ({ name, host }) =>
      `this copy of ${name} stays off: it was restored from a backup, and is now on ${host}`,
    ({ domain, successor, host }) =>
      `${toType`sojourn show ${domain}`} names this copy's disks. To run it instead, first type ${toType`sojourn destroy ${successor}`} and ${toType`sojourn destroy ${successor} --purge --only-copy`} on ${host}, which deletes the VM there`,
  ),
  PURGE_REFUSED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The VM is not purged: the only copy of its data would be lost, or the VM could come back.",
    ({ domain, reason }) => `${domain} is not removed: ${reason}`,
    ({ remedy }) => remedy,
  ),
  NO_COPY_HERE: entry<{ domain: string; host: string; copies: readonly string[] }>(
    1,
    "The VM cannot be adopted here: this host has no replica of it.",
    ({ domain, host, copies }) =>
      `this host has no replica of ${domain}; ${host} has the VM, and ${copies.length === 0 ? "no other host is known to have a replica" : `replicas are on ${copies.join(" and ")}`}`,
    // `copies` lists the hosts with a replica of the VM, the one with the newest replica first.
    ({ domain, host, copies }) =>
      copies.length === 0
        ? `bring ${host} up; ${toType`sojourn recover ${domain}`} says what else can be done`
        : `run this on ${copies[0]}`,
  ),
  DOMAIN_STATE: entry<{ domain: string; state: string; wanted: string }>(
    1,
    "The VM's state does not allow this.",
    ({ domain, state, wanted }) => `${domain} is ${spoken(state)}, and has to be ${spoken(wanted)} for this`,
    ({ domain, state, wanted }) => nextCommand(domain, { state, wanted }),
  ),
  DOMAIN_STOPPING: entry<{ domain: string }>(
    1,
    "The VM is being shut down, and this cannot be done meanwhile.",
    ({ domain }) => `${domain} is being shut down, and its guest has not finished yet`,
    ({ domain }) =>
      `wait until it is off; ${toType`sojourn destroy ${domain}`} ends it at once, like a power cut`,
  ),
  DOMAIN_DESTROYED: entry<{ domain: string }>(
    1,
    "The VM was destroyed while it was being shut down.",
    ({ domain }) => `${domain} is off, but did not shut down: \`destroy\` ended it meanwhile`,
    ({ domain }) => `${toType`sojourn start ${domain}`} boots it`,
  ),
  DOMAIN_FROZEN: entry<{ domain: string }>(
    1,
    "The VM is frozen for its migration, and this would delay it.",
    ({ domain }) => `${domain} is frozen while another host takes it over`,
    () => "try again in a second",
  ),
  VBD_UNKNOWN: entry<{ domain: string; vbd: string; nearest?: string }>(
    1,
    "The VM has no virtual disk of this name.",
    ({ domain, vbd, nearest }) => `${domain} has no disk "${vbd}"${didYouMean(nearest)}`,
    ({ domain }) => `${toType`sojourn show ${domain}`} lists its disks`,
  ),
  DOMAIN_DISK_FULL: entry<{ domain: string; full: string }>(
    1,
    "The VM cannot shut down: its writes wait for space on a full disk.",
    ({ domain, full }) => `${domain} cannot shut down: ${full} is full, and its last writes wait for space`,
    ({ domain }) =>
      `make space there, or ${toType`sojourn migrate ${domain} HOST`}; ${toType`sojourn destroy ${domain}`} stops it at once, like a power cut`,
  ),
  GENERATION_PASSED: entry<{ domain: string; asked: number; generation: number }>(
    1,
    "The VM has changed hosts since the caller looked at it.",
    ({ domain, asked, generation }) =>
      `${domain} has moved meanwhile: the request was for generation ${asked}, and it is at generation ${generation}; nothing was done`,
    ({ domain }) => `${toType`sojourn show ${domain}`} says where it is`,
  ),
  NOT_OWNER: entry<{ domain: string; owner: string; generation: number; isHere?: true }>(
    1,
    "According to this host's journal, another host owns the VM.",
    ({ domain, owner, generation, isHere }) =>
      isHere
        ? `${owner} still counts ${domain} as its own (generation ${generation}), and does not accept it from another host`
        : `this host may not run ${domain}: ${owner} owns it (generation ${generation})`,
    ({ domain, owner, isHere }) =>
      isHere
        ? `if that persists, type ${toType`sojourn recover ${domain}`} on ${owner}`
        : `run this on ${owner}`,
  ),
  OWNERSHIP_UNCERTAIN: entry<{ domain: string; reason: string }>(
    4,
    "This host's journal may be out of date, or the other host of the migration did not answer.",
    ({ domain, reason }) => `it is not certain which host owns ${domain} (${reason}); it stays frozen here`,
    ({ domain }) => `run ${toType`sojourn recover ${domain}`}`,
  ),
  HOST_EXCLUDED: entry<{ domain: string; dataDir: string; copy: "replica" | "backup" | "original disks" }>(
    1,
    "The cluster has revoked this host, and may run the VM elsewhere: it is neither started nor adopted here.",
    ({ domain, copy }) =>
      `${domain} is not started: the cluster no longer admits this host, and may run ${domain} from its ${copy}`,
    ({ domain, dataDir, copy }) =>
      `${copy === "backup" ? "if nobody has revoked this host, bring up the member that invited it. Otherwise " : ""}${joinAgain(dataDir)}. If ${domain} certainly runs nowhere else, ${
        copy !== "backup"
          ? `then type ${toType`sojourn recover ${domain} --adopt --reason TEXT`}. ${STAY_OUT}`
          : `type ${toType`sojourn backup ${domain} --forget`}, and run this again`
      }`,
  ),
  HOST_TWICE: entry<{ host: string }>(
    1,
    "Another daemon runs with this host's key, on a copy of its data folder.",
    ({ host }) => `two daemons run as ${host}: its data folder was copied, and both have its VMs`,
    () =>
      "stop one of the two daemons and the guests on its machine, and wait three minutes; to add a machine to the cluster, start it with an empty data folder",
  ),
  HOST_UNKNOWN: entry<{ query: string; nearest?: string }>(
    1,
    "No host of the cluster has this name or id.",
    ({ query, nearest }) => `no host is called "${query}"${didYouMean(nearest)}`,
    () => "`sojourn hosts` shows all hosts; `sojourn invite` here and `sojourn join` there adds one",
  ),
  HOST_DEAD: entry<{ host: string; status: string; seconds: number }>(
    1,
    "The host is believed dead, or has left the cluster: no VM is sent to it.",
    ({ host, status, seconds }) =>
      `${host} ${status === "left" ? "left the cluster" : "does not answer and is believed dead"}, for ${seconds} s now`,
    ({ host }) => `bring ${host} up, or choose another host: \`sojourn members\` shows who is alive`,
  ),
  HOST_UNFIT: entry<{ host: string; reasons: readonly string[] }>(
    1,
    "The destination lacks something without which the VM cannot run there.",
    ({ host, reasons }) => `the VM cannot run on ${host}: ${reasons.join("; ")}`,
    ({ host }) => `set up what is missing on ${host}, or choose another host; nothing was copied`,
  ),
  NO_HOST_FITS: entry<{ domain: string; reason: string; areHostsOut?: boolean }>(
    1,
    "Sojourn was to choose a host for the VM, and none can take it.",
    ({ domain, reason }) => `no other host would take ${domain} (${reason})`,
    ({ domain }) => `${toType`sojourn plan ${domain} --all`} lists the hosts, with what each lacks`,
  ),
  RELEASE_REFUSED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The VM cannot run without Sojourn as it is.",
    ({ domain, reason }) => `${domain} is not released: ${reason}`,
    ({ remedy }) => remedy,
  ),
  HOST_HAS_DOMAINS: entry<{ host: string; domains: readonly string[] }>(
    1,
    "The host to be revoked still has VMs.",
    ({ host, domains }) =>
      `${host} has ${domains.join(", ")}: they would keep running there, and no other host could reach them`,
    ({ host }) =>
      `\`sojourn drain --all --to HOST\` on ${host} moves them away; if ${host} is lost or no longer trusted, add --force`,
  ),
  HOST_AMBIGUOUS: entry<{ query: string; matches: readonly string[]; self?: string }>(
    1,
    "Several hosts have this name, or an id that begins with this text.",
    ({ query, matches, self }) =>
      `"${query}" fits several hosts: ${matches.map((host) => (host === self ? `${host} (this host)` : host)).join(", ")}`,
    () => "give the whole id; `sojourn hosts` shows the address of each",
  ),
} as const;

/** `reservedBytes`: the part of `freeBytes` that the host keeps for its own guests and for other arriving VMs. */
type Shortage = { host: string; neededBytes: number; freeBytes: number; reservedBytes?: number };

function spareText({ freeBytes, reservedBytes = 0 }: Shortage): string {
  const spare = `${formatSize(Math.max(0, freeBytes - reservedBytes))} to spare`;
  return reservedBytes > 0 ? `${spare}, of ${formatSize(freeBytes)} that are free` : spare;
}

/** Errors that say why a destination refuses a VM, or why a host refuses a virtual disk. */
const REFUSALS = {
  DESTINATION_FULL: entry<Shortage & { folder?: string }>(
    1,
    "The destination has no room for the disks.",
    ({ folder, ...facts }) =>
      `${facts.host} needs ${formatSize(facts.neededBytes)}${folder === undefined ? "" : ` in ${folder}`}, and has ${spareText(facts)}`,
    ({ host }) => `make room on ${host}, or choose another host`,
  ),
  DESTINATION_MEMORY: entry<Shortage>(
    1,
    "The destination has too little free memory for the guest.",
    (facts) =>
      `the guest needs ${formatSize(facts.neededBytes)} of memory, and ${facts.host} has ${spareText(facts)}`,
    ({ host }) =>
      `stop a VM on ${host}, or choose another host; if guests never use all of their memory, set migration.checkMemory to false there`,
  ),
  OWNERSHIP_UNPROVED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The destination has a replica of the VM, and the source has not proved that it owns the VM.",
    ({ domain, host, reason }) => `${host} does not let ${domain} overwrite its replica: ${reason}`,
    ({ remedy }) => remedy,
  ),
  NETWORK_NOT_ALLOWED: entry<{
    domain: string;
    host: string;
    networks: readonly string[];
    allowed: readonly string[];
  }>(
    1,
    "The destination does not allow incoming VMs on this network.",
    ({ domain, host, networks }) => `${host} does not let ${domain} join ${networks.join(", ")}`,
    ({ host, allowed }) =>
      `to allow it, set migration.networksAllowed to ${JSON.stringify(allowed)} in the config.json of ${host}, and restart its daemon`,
  ),
  VBD_SIZE_MISMATCH: entry<{ vbd: string; sizeBytes: number; foundBytes: number; remedy?: string }>(
    1,
    "The destination has a file for this disk with another size; Sojourn does not resize it.",
    ({ vbd, sizeBytes, foundBytes }) =>
      `${vbd} has ${sizeBytes} bytes at the source and ${foundBytes} at the destination`,
    ({ vbd, remedy }) => remedy ?? `move the destination's ${vbd} out of the way`,
  ),
  VBD_RESIZED: entry<{ vbd: string; sizeBytes: number; foundBytes: number }>(
    1,
    "A disk's file has shrunk, or grew during the command.",
    ({ vbd, sizeBytes, foundBytes }) =>
      foundBytes < sizeBytes
        ? `${vbd} has shrunk: it had ${sizeBytes} bytes, and ${foundBytes} are left; nothing was written to it`
        : `${vbd} has grown from ${sizeBytes} to ${foundBytes} bytes just now`,
    ({ vbd, sizeBytes, foundBytes }) =>
      foundBytes < sizeBytes
        ? `enlarge ${vbd} to ${sizeBytes} bytes again, and restore the lost part from a backup or a replica`
        : "run this again: Sojourn then uses the new size",
  ),
  VBD_REPLACED: entry<{ domain: string; path: string; uses: string; remedy: string }>(
    1,
    "The file of a running VM's disk was deleted, renamed or replaced.",
    ({ domain, path, uses }) => `${path} is no longer the disk of ${domain}: its guest uses ${uses}`,
    ({ remedy }) => remedy,
  ),
  VBD_DEVICE_SMALL: entry<{
    domain: string;
    vbd: string;
    path: string;
    sizeBytes: number;
    foundBytes: number;
  }>(
    1,
    "The device of a disk is smaller than the size asked for.",
    ({ domain, vbd, path, sizeBytes, foundBytes }) =>
      `${vbd} of ${domain} is ${path}, which has ${foundBytes} bytes and not ${sizeBytes}`,
    ({ path, sizeBytes }) =>
      `enlarge the device (${toType`lvextend --size ${sizeBytes}b ${path}`}, if it is a logical volume), and run this again`,
  ),
  VBD_FORMAT: entry<{ path: string; found: string; why?: string; remedy?: string }>(
    1,
    "The file is an image in a format such as qcow2; a disk needs a raw file.",
    ({ path, found, why }) => {
      const reason = why === undefined ? "" : `, which cannot be flattened: ${why}`;
      return `${path} is ${found}${reason}; a disk needs a raw file`;
    },
    ({ path, why, remedy }) =>
      remedy ??
      (why === undefined
        ? `${toType`sojourn create NAME --hypervisor KIND --memory SIZE --image ${path} --flatten`} copies its current contents to a new raw disk, without its snapshots`
        : "make a raw image of it with `qemu-img convert -O raw`"),
  ),
  VBD_BUSY: entry<{ vbd: string; holder: string; domain?: string; id?: string; remedy?: string }>(
    1,
    "Another VM or program uses the disk, or this host itself.",
    ({ vbd, holder }) => `${vbd} is in use by ${holder}`,
    // Only the id is safe to type: a restored VM has the name of the VM whose old copy may hold the file.
    ({ domain, id = domain, remedy = "stop whatever uses it, and try again" }) =>
      id === undefined
        ? remedy
        : `choose another file; or, if ${domain} is not needed any more, ${toType`sojourn destroy ${id} --purge`} removes it from this host. That deletes this file too, if Sojourn made it`,
  ),
  HYPERVISOR_UNSUPPORTED: entry<{ host: string; hypervisor: string }>(
    1,
    "The destination does not have the VM's hypervisor.",
    ({ host, hypervisor }) => `${host} cannot run VMs of hypervisor "${hypervisor}"`,
    () => "set the hypervisor up there, or choose another host",
  ),
  HYPERVISOR_FAILED: entry<{ reason: string; isGuestsFault?: boolean }>(
    1,
    "The hypervisor or the kernel refused an operation, or failed.",
    ({ reason, isGuestsFault }) => (isGuestsFault ? reason : `the hypervisor failed: ${reason}`),
    () => "the daemon's log, and guest.log in the VM's folder below `run/`, say more",
  ),
  DOMAIN_IMMOVABLE: entry<{ reason: string; remedy: string }>(
    1,
    "The running VM uses something that cannot move to another host.",
    ({ reason }) => `this VM cannot be moved as it is: ${reason}`,
    ({ remedy }) => `${remedy}. The VM keeps running where it is, and nothing was copied`,
  ),
  DOMAIN_SPEC: entry<{ field: string; reason: string }>(
    2,
    "The hypervisor cannot create a VM with these settings.",
    ({ field, reason }) => `the VM's ${field === "vbds" ? "disks" : field} cannot be used: ${reason}`,
    () => "`sojourn create --help` lists the valid values; nothing was changed",
  ),
} as const;

export const NODE_ERRORS = {
  ...WORDS,
  ...DOMAINS_AND_HOSTS,
  ...MIGRATION_ERRORS,
  ...REFUSALS,
  ...REPLICATION_ERRORS,
  ...FAILOVER_ERRORS,
  ...SEEDING_ERRORS,
  ...NETWORK_ERRORS,
  ...MAINTAIN_ERRORS,
  ...PEER_ERRORS,
  ...HOST_ERRORS,
  ...BACKUP_ERRORS,
  ...TRIAL_ERRORS,
  ...LEASE_ERRORS,
  ...LAYER_ERRORS,
} as const;

export type NodeErrorCode = keyof typeof NODE_ERRORS;
export type NodeErrorFacts<Code extends NodeErrorCode> = Parameters<(typeof NODE_ERRORS)[Code]["message"]>[0];

/** An error from the table above, with its details. A client of the control socket receives it as an `ApiError`. */
export class NodeError<Code extends NodeErrorCode = NodeErrorCode> extends ApiError {
  override readonly code: Code;
  override readonly detail: NodeErrorFacts<Code>;

  constructor(code: Code, facts: NodeErrorFacts<Code>, options?: ErrorOptions) {
    const { message, remedy, exitCode } = NODE_ERRORS[code] as Entry<NodeErrorFacts<Code>>;
    const advice = remedy(facts);
    const told = { code, message: message(facts), detail: { ...facts }, exitCode };
    super({ ...told, ...(advice === undefined ? {} : { remedy: advice }) }, options);
    this.name = "NodeError";
    this.code = code;
    this.detail = facts;
  }
}

export function isNodeErrorCode(code: unknown): code is NodeErrorCode {
  return typeof code === "string" && Object.hasOwn(NODE_ERRORS, code);
}

export function usage(reason: string): NodeError {
  return new NodeError("USAGE", { reason });
}
