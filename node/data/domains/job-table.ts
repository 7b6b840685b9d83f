/** The kinds of jobs on a VM, and how conflicts between them are resolved. architecture.md lists all pairs. */

import { NodeError } from "../../errors/errors.ts";

/** Jobs compete for a local VM's `disks`, this host's `replica`, or the sending of recovery `points`. */
type Resource = "disks" | "replica" | "points";

export type Row<Kind = JobKind> = {
  /** The reason given to another job that this job aborts or refuses. */
  says: string;
  /** Resources that this job shares. A job that `takes` one of them aborts this job, and keeps it from starting. */
  uses?: readonly Resource[];
  takes?: readonly Resource[];
  /** Running jobs that refuse this job. A migration does so with MIGRATION_BUSY, a shutdown with DOMAIN_STOPPING. */
  refusedBy?: readonly Kind[];
  /** Job kinds that never run at the same time as this one: the later job waits. */
  takesTurnsWith?: readonly Kind[];
  /** The job holds the VM's lock. It first waits for the jobs that it aborts, because they may need the lock. */
  locks?: true;
  /** Jobs of this kind do not conflict if they are for different hosts. */
  isPerHost?: true;
  /** The job begins without `awaitDisks`: it must work while a disk hangs, or it calls that itself. */
  beginsAtOnce?: true;
  /** The job cancels a migration whose guest is still on its own disks, instead of being refused. */
  cancelsPrecopy?: true;
  /** The error with which this job is refused; by default USAGE. */
  error?(facts: { reason: string; domain: string; host: string }): NodeError;
};

const COMMAND = { says: "another command needs the VM's disks", takes: ["disks"] } as const;
const ARRIVAL = {
  uses: ["replica"],
  refusedBy: ["reception", "import"],
  error: ({ host, reason }) => new NodeError("PEER_REFUSED", { host, reason }),
} as const satisfies Partial<Row<string>>;

const ROWS = {
  point: {
    says: "a point is being sent",
    uses: ["disks", "points"],
    refusedBy: ["point"],
    isPerHost: true,
    beginsAtOnce: true,
  },
  /** A backup of a running VM. */
  backup: { says: "a backup is in progress", uses: ["disks"] },
  export: {
    says: "another export of it is in progress",
    uses: ["disks"],
    refusedBy: ["migration", "export"],
    error: ({ domain, reason }) => new NodeError("COURIER_STOPPED", { what: `export of ${domain}`, reason }),
  },
  reception: { ...ARRIVAL, says: "another host is already sending it this VM" },
  import: { ...ARRIVAL, says: "its replica of the VM is being imported" },
  /** A backup, test boot or restore reads a point. */
  pin: {
    says: "a point is being read",
    uses: ["replica"],
    error: ({ host, reason }) =>
      new NodeError("USAGE", { reason: `${host} cannot read the point now: ${reason}` }),
  },
  /** Compares a slice of another host's copy with the disks. */
  check: { says: "a replica is being checked", uses: ["disks"] },
  /** A check writes to the replica, or to its sums. */
  mend: {
    says: "the replica is being mended",
    uses: ["replica"],
    takesTurnsWith: ["reception", "import", "mend"],
  },
  /** A whole restore, from planning to completion. Its last step runs as a `switch` job. */
  restore: {
    says: "another restore of it is in progress",
    refusedBy: ["migration", "restore"],
    error: ({ domain, reason }) =>
      new NodeError("RESTORE_REFUSED", { domain, reason, remedy: "wait until it has finished" }),
  },
  protect: {
    says: "its replication is being changed",
    takes: ["points"],
    isPerHost: true,
    beginsAtOnce: true,
  },
  /** Rolls a replica back. Also used to adopt a VM from its replica, and to set recovery points aside. */
  rollback: { says: "another operation needs the replica", takes: ["replica"] },
  /** A quick inspection for a waiting user. Refused during a shutdown, which may take minutes. */
  survey: { says: "the VM is being examined", refusedBy: ["shutdown"], locks: true },
  /** Resumes a paused guest, or deletes left-over files. */
  upkeep: { says: "another command is in progress", refusedBy: ["migration"], locks: true },
  /** Gives the disks to a new guest, a restored state or a migration. */
  switch: { ...COMMAND, refusedBy: ["migration"], locks: true },
  shutdown: { ...COMMAND, refusedBy: ["migration"], locks: true, cancelsPrecopy: true },
  /** Kills the guest, even while another job holds the VM's lock. */
  destroy: { ...COMMAND, refusedBy: ["migration"], beginsAtOnce: true, cancelsPrecopy: true },
  /** `resize`, `set` and `release`. */
  change: { ...COMMAND, refusedBy: ["migration", "shutdown"], locks: true },
  purge: { ...COMMAND, takes: ["disks", "replica"], refusedBy: ["migration", "shutdown"], locks: true },
  recovery: { ...COMMAND, locks: true, beginsAtOnce: true },
  /**
   * Begins with a `switch` at its source, and with a `rollback` at its destination. It leaves the disks to the jobs that
   * use them while the guest is on its own disks: see `Jobs.sharingMigrationTo`.
   */
  migration: { says: "the VM is being migrated", takes: ["disks", "replica"], refusedBy: ["migration"] },
} as const satisfies Record<string, Row<string>>;

export type JobKind = keyof typeof ROWS;
export const JOBS: Record<JobKind, Row> = ROWS;

export type Answer = "is refused" | "ends it" | "waits" | "runs beside it";

/** Returns how a conflict between a new job and a running one is resolved. Ignores the VM's lock. */
export function answerOf(wanted: JobKind, running: JobKind): Answer {
  const [next, old] = [JOBS[wanted], JOBS[running]];
  if (next.refusedBy?.includes(running) || takesFrom(old, next)) return "is refused";
  if (takesFrom(next, old)) return "ends it";
  const takeTurns = next.takesTurnsWith?.includes(running) || old.takesTurnsWith?.includes(wanted);
  return takeTurns ? "waits" : "runs beside it";
}

function takesFrom({ takes = [] }: Row, { uses = [] }: Row): boolean {
  return takes.some((resource) => uses.includes(resource));
}
