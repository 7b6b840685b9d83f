/**
 * Commands of `xl`, `virsh`, `qm`, `docker` and `consul` that Sojourn does not have, each with what to type instead.
 * If one of Sojourn's commands does exactly the same, it has the other name as an alias instead: `shutdown` is an
 * alias of `stop`.
 */

const REMOVE = "`sojourn destroy VM --purge` removes a VM with the disks that Sojourn made for it";
const PAUSE =
  "the hypervisor pauses a guest (`virsh suspend`, `xl pause`, or QMP's `stop`); except with Xen, a paused VM can be migrated, and stays paused";
const HOST_OFF = "`sojourn drain --nearest` moves the VMs of this host away, before it is shut down";

const INSTEAD: Readonly<Record<string, string>> = {
  rm: REMOVE,
  remove: REMOVE,
  delete: REMOVE,
  undefine: REMOVE,
  dominfo: "`sojourn show VM`",
  domstate: "`sojourn status VM`",
  config: "`sojourn show VM`",
  run: "`sojourn create NAME` makes a VM and starts it",
  kill: "`sojourn destroy VM` ends a guest at once, like a power cut; `sojourn stop VM` shuts it down",
  monitor: "`journalctl -fu sojourn` has the daemon's log; `sojourn watch` prints each change in the cluster",
  exec: "`sojourn console VM` connects to a guest's serial console; ssh reaches a guest with a network",
  pause: PAUSE,
  unpause: "the hypervisor lets a paused guest go on: `xl unpause`, or QMP's `cont`",
  resume: "`sojourn start VM` boots a VM; a paused guest goes on with `xl unpause`, or QMP's `cont`",
  suspend: PAUSE,
  save: "`sojourn stop VM` shuts it down; a migration keeps its memory without a file: `sojourn migrate VM HOST`",
  top: "`xl top` or `top` show the guests' load; `sojourn watch` prints each change in the cluster",
  maintenance: HOST_OFF,
  evacuate: HOST_OFF,
  "force-leave": "`sojourn revoke HOST` shuts a host out for ever; a dead host needs no command",
  snapshot:
    "`sojourn backup VM --to FOLDER` saves a snapshot of the disks; `sojourn protect VM --on HOST --keep 24` keeps recovery points",
  rename: "`sojourn set VM --name NAME` renames a VM",
  move: "`sojourn migrate VM HOST` moves a VM with its disks",
  replicate: "`sojourn protect VM --on HOST` replicates a VM to another host",
  failover:
    "`sojourn protect VM --failover` sets up automatic failover; `sojourn recover VM --adopt`, on a host with a replica, fails over now",
  unprotect: "`sojourn end replication VM` ends it, and keeps the replicas",
};

/**
 * Commands of Sojourn that are always about all VMs or the whole host. Users of `virsh` and `docker` may type a VM's
 * name after them, and are then told which command shows a single VM.
 */
const ABOUT_ALL: readonly string[] = ["info", "list", "ls", "ps"];

/** Suggests another command when `command` got too many arguments; undefined if there is no suggestion. */
export function aboutOne(command: string): string | undefined {
  return ABOUT_ALL.includes(command) ? "`sojourn show VM` shows one VM" : undefined;
}

/** Returns what to type instead of another tool's command; undefined if the command is not in the list. */
export function otherWord(command: string): string | undefined {
  return Object.hasOwn(INSTEAD, command) ? INSTEAD[command] : undefined;
}

/** Destructive commands that cannot be undone. They are never suggested as the correction of a typo. */
const TAKE_AWAY: readonly string[] = ["revoke", "destroy", "leave", "repair", "rotate-secret"];

/**
 * Removes a suggestion such as "Did you mean revoke?" from commander's message, if that command is dangerous, or if
 * `otherWord` knows what the user means.
 */
export function withoutWrongSuggestion(message: string, typed: string): string {
  return message.replace(/\n?\(Did you mean (?:one of )?([^?]*)\?\)/, (all, names: string) => {
    const safe = names.split(", ").filter((name) => !TAKE_AWAY.includes(name));
    if (safe.length === 0 || otherWord(typed) !== undefined) return "";
    return safe.length === names.split(", ").length ? all : `\n(Did you mean ${safe.join(", ")}?)`;
  });
}
