/** Errors of migrations that are refused or fail. */

import { toType } from "../../protocol/command-text.ts";
import { DAEMON_START } from "./daemon-start.ts";
import { entry } from "./error-entry.ts";

export const MIGRATION_ERRORS = {
  MIGRATION_UNKNOWN: entry<{ migration: string }>(
    1,
    "This host has no such migration.",
    ({ migration }) => `no migration ${migration} is known here`,
    () => "`sojourn history <vm>` lists a VM's migrations",
  ),
  MIGRATION_BUSY: entry<{ domain: string; migration: string; waitsFor?: string }>(
    1,
    "The VM is already being migrated.",
    ({ domain, migration, waitsFor }) =>
      waitsFor === undefined
        ? `${domain} is being migrated already (${migration})`
        : `a migration of ${domain} has ended, but ${waitsFor} has not confirmed that yet (${migration})`,
    ({ domain, waitsFor }) =>
      waitsFor === undefined
        ? `wait for it, or ${toType`sojourn cancel ${domain}`}; if its other host is lost, ${toType`sojourn recover ${domain}`} says what to do`
        : `bring ${waitsFor} up; if it is lost for good, type ${toType`sojourn revoke ${waitsFor}`}`,
  ),
  MIGRATION_TO_SELF: entry<{ domain: string; host: string }>(
    1,
    "The VM is on the destination already.",
    ({ domain, host }) => `${domain} is on ${host} already`,
    () => "name another host",
  ),
  MIGRATION_UNCHECKED: entry<{ domain: string; says: string; remedy: string }>(
    1,
    "The check before a migration has found damage, or is incomplete.",
    ({ domain, says }) => `${domain} was not migrated. ${says}`,
    ({ remedy }) => remedy,
  ),
  MIGRATION_CANCELLED: entry<{ domain: string; host: string; reason: string }>(
    1,
    "The migration was cancelled before its handover.",
    ({ domain, host, reason }) => `the migration was cancelled (${reason}); ${domain} stays on ${host}`,
    () => "`sojourn migrate` starts it again; the blocks already sent are kept",
  ),
  MIGRATION_TOO_LATE: entry<{ domain: string; host: string }>(
    3,
    "The VM was handed over before its migration could be cancelled.",
    ({ domain, host }) => `too late to cancel: ${domain} runs on ${host}`,
    ({ domain, host }) =>
      `${toType`sojourn migrate ${domain} HOST`} on ${host} brings it back, and sends only the blocks that changed`,
  ),
  MIGRATION_FAILED: entry<{
    domain: string;
    host: string;
    reason: string;
    isOff?: boolean;
    busyRemedy?: string;
  }>(
    1,
    "The migration ended before its handover.",
    ({ domain, host, reason }) => `the migration failed (${reason}); ${domain} stays on ${host}`,
    ({ domain, isOff, busyRemedy }) =>
      isOff === true
        ? `${toType`sojourn start ${domain}`} boots it again`
        : (busyRemedy ??
          "remove the cause and run `sojourn migrate` again; the blocks already sent are kept"),
  ),
  MIGRATION_WAITS: entry<{ domain: string; host: string; to: string }>(
    1,
    "The daemon stopped while the migration was waiting for its turn; it begins after the daemon's next start.",
    ({ domain, host, to }) =>
      `the daemon of ${host} is stopping; ${domain} stays there, and its migration to ${to} begins after the daemon's next start`,
    ({ domain }) =>
      `${DAEMON_START} starts the daemon; ${toType`sojourn cancel ${domain}`} then cancels the migration`,
  ),
  MIGRATION_REFUSED: entry<{ domain: string; host: string; to: string; cause: string; reason: string }>(
    1,
    "The destination refused the VM; `detail.cause` is the destination's error code.",
    ({ domain, host, to, cause, reason }) =>
      `${to} refuses ${domain}: ${reason} (${cause}); it stays on ${host}`,
    () => "remove the cause and run `sojourn migrate` again; nothing was changed",
  ),
  MIGRATION_UNFINISHED: entry<{ domain: string; host: string; reason: string; isOff?: boolean }>(
    3,
    "The VM runs at the destination, but some blocks of its disks are still at the source.",
    ({ domain, host, reason, isOff }) =>
      `${domain} ${isOff === true ? "is" : "runs"} on ${host} and still needs the source (${reason})`,
    () => "keep both hosts up: the migration continues by itself once they can reach each other",
  ),
  MIGRATION_NOT_BOOTED: entry<{ domain: string; host: string; reason: string; isLost?: boolean }>(
    3,
    "The VM has moved, but does not run: it has not booted after `--if-busy restart`, or its guest has ended at the destination.",
    ({ domain, host, reason, isLost }) =>
      isLost === true
        ? `${domain} is on ${host} now with all its disks, but its guest has ended there (${reason})`
        : `${domain} was shut down and is on ${host} now, but has not booted there (${reason})`,
    ({ domain, host }) => `remove the cause; ${toType`sojourn start ${domain}`} on ${host} boots it`,
  ),
  MIGRATION_INTERRUPTED: entry<{ domain: string; host: string }>(
    4,
    "The data process died during the migration; it is not known yet on which host the VM is.",
    ({ domain, host }) =>
      `the data process died while ${domain} was on its way to ${host}: it is not known yet on which of the two hosts the VM is`,
    ({ domain }) =>
      `${toType`sojourn show ${domain}`} shows where it is in a moment, when the new data process has read the journal`,
  ),
  MIGRATION_UNDECIDED: entry<{ domain: string; host: string; reason: string; isOff?: boolean }>(
    4,
    "The source has committed the handover, and the destination has not confirmed it.",
    ({ domain, host, reason, isOff }) =>
      `${domain} was handed over to ${host}, which has not confirmed it (${reason}); it stays ${isOff === true ? "off" : "frozen"} here`,
    ({ domain, host }) => `bring ${host} up, or run ${toType`sojourn recover ${domain}`}`,
  ),
} as const;
