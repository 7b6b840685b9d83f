/**
 * Failures of a host's metadata. Callers match on `code`. The message is for the person who has to act, so it names the
 * affected file or VM and the remedy.
 */

import { toType } from "../../protocol/command-text.ts";

export type MetadataErrorDetail =
  /** Another process has the database open. LevelDB allows only one. */
  | { code: "METADATA_LOCKED"; folder: string; holderPid?: number }
  /** LevelDB found damaged data. */
  | { code: "METADATA_CORRUPT"; folder: string; reason: string }
  /** When it opened, LevelDB dropped records that it could not read, perhaps even synced ones. */
  | { code: "METADATA_RECORDS_DROPPED"; folder: string; droppedBytes: number }
  /** The file system or a quota is full. Nothing of the write was stored. */
  | { code: "METADATA_FULL"; folder: string }
  /** The folder cannot be opened, read or written, because of permissions or a failing disk. */
  | { code: "METADATA_UNAVAILABLE"; folder: string; reason: string }
  /** A newer Sojourn wrote this folder. */
  | { code: "METADATA_SCHEMA_NEWER"; folder: string; found: number; known: number }
  /** The folder has a LevelDB that Sojourn did not write. */
  | { code: "METADATA_FOREIGN"; folder: string }
  /** A stored record does not fit its keyspace's schema. `key` is in readable form. */
  | { code: "METADATA_RECORD_INVALID"; key: string; reason: string }
  /** A name, or the beginning of an id, fits several VMs. */
  | { code: "METADATA_DOMAIN_AMBIGUOUS"; query: string; matches: readonly string[] }
  /** A write would lower a VM's generation (the VM's time on one host), which may only rise. */
  | { code: "METADATA_GENERATION_LOWERED"; domain: string; stored: number; offered: number }
  /** A write would give a generation to a second host, but each has exactly one owner. */
  | { code: "METADATA_OWNER_CHANGED"; domain: string; generation: number; stored: string; offered: string }
  /** The metadata was used after `close`. */
  | { code: "METADATA_CLOSED" };

export class MetadataError extends Error {
  readonly code: MetadataErrorDetail["code"];
  readonly detail: MetadataErrorDetail;

  constructor(detail: MetadataErrorDetail, options?: ErrorOptions) {
    super(messageOf(detail), options);
    this.name = "MetadataError";
    this.code = detail.code;
    this.detail = detail;
  }
}

function messageOf(detail: MetadataErrorDetail): string {
  switch (detail.code) {
    case "METADATA_LOCKED": {
      const holder = detail.holderPid === undefined ? "" : ` (process ${detail.holderPid})`;
      return (
        `${detail.folder} is in use by another sojourn daemon${holder}: stop that one or give this one a data folder ` +
        `of its own; ${toType`fuser -v ${detail.folder}/LOCK`} shows who holds it`
      );
    }
    case "METADATA_CORRUPT":
      return `${detail.folder} is damaged (${detail.reason}). ${repairAdvice(detail.folder)}`;
    case "METADATA_RECORDS_DROPPED":
      return (
        `${detail.folder} is damaged: ${detail.droppedBytes} bytes of records are lost, which may have said who ` +
        `owns a VM. ${repairAdvice(detail.folder)}`
      );
    case "METADATA_FULL":
      return `the file system of ${detail.folder} is full: make room there, ${toType`df -h ${detail.folder}`} shows how much is left`;
    case "METADATA_UNAVAILABLE":
      return `${detail.folder} cannot be used (${detail.reason}): check that it exists, its permissions and its disk`;
    case "METADATA_SCHEMA_NEWER":
      return (
        `${detail.folder} was written by a newer sojourn (schema ${detail.found}; this one knows up to ` +
        `${detail.known}): run that version, nothing was changed`
      );
    case "METADATA_FOREIGN":
      return `${detail.folder} holds a LevelDB that sojourn did not write: choose another data folder, nothing was changed`;
    case "METADATA_RECORD_INVALID":
      return `the stored record ${detail.key} cannot be read: ${detail.reason}`;
    case "METADATA_DOMAIN_AMBIGUOUS":
      return `"${detail.query}" fits several VMs: ${detail.matches.join(", ")}; give the whole id`;
    case "METADATA_GENERATION_LOWERED":
      return `VM ${detail.domain} is at generation ${detail.stored} here and cannot go back to ${detail.offered}`;
    case "METADATA_OWNER_CHANGED":
      return (
        `generation ${detail.generation} of VM ${detail.domain} belongs to ${detail.stored} and cannot be given ` +
        `to ${detail.offered}`
      );
    case "METADATA_CLOSED":
      return "this host's database is closed";
  }
}

function repairAdvice(folder: string): string {
  return (
    `Nothing was deleted. Stop the daemon, copy ${folder} aside, then run \`sojourn repair\` (it keeps a copy too), ` +
    `and ask the other hosts who owns each VM before starting any`
  );
}
