/** Reads what SELinux has denied: from the audit log, or from the kernel's log on a host without auditd. */

import { createReadStream } from "node:fs";
import { stat } from "node:fs/promises";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { QUICK_MS, runProgram } from "./run.ts";
import { typeOf } from "./selinux.ts";

export const AUDIT_LOG = "/var/log/audit/audit.log";
/** auditd's default size of a log file. */
const TAIL_BYTES = 8 << 20;

export type Denial = {
  atMs: number;
  /** The denied permissions, such as `read write`. */
  access: string;
  program: string;
  /** The path or the name of the object; empty if it has none. */
  name: string;
  sourceType: string;
  targetType: string;
  /** The class of the object, such as `file`. */
  kind: string;
  /** False if SELinux has only logged the access, because the host or the program's type is permissive. */
  isEnforced: boolean;
  line: string;
};

/** Returns the denials since that time, oldest first; undefined if this user may read no log. */
export async function denialsSince(sinceMs: number, root = "/"): Promise<Denial[] | undefined> {
  const log = await readTail(join(root, AUDIT_LOG)).catch(({ code }: NodeJS.ErrnoException) =>
    code === "ENOENT" && root === "/" ? readJournal(sinceMs) : undefined,
  );
  return log
    ?.split("\n")
    .flatMap(parseDenial)
    .filter(({ atMs }) => atMs >= sinceMs);
}

async function readTail(path: string): Promise<string> {
  return text(createReadStream(path, { start: Math.max(0, (await stat(path)).size - TAIL_BYTES) }));
}

function readJournal(sinceMs: number): Promise<string | undefined> {
  const args = ["--dmesg", "--output=cat", "--lines=10000", `--since=@${Math.floor(sinceMs / 1000)}`];
  return runProgram("journalctl", args, { timeoutMs: QUICK_MS, closesDescriptors: true }).catch(
    () => undefined,
  );
}

function parseDenial(line: string): Denial[] {
  const [, seconds, access] = /audit\(([\d.]+):\d+\): avc: +denied +\{ (.*?) \}/.exec(line) ?? [];
  if (access === undefined) return [];
  const field = (key: string): string => new RegExp(` ${key}=(\\S+)`).exec(line)?.[1] ?? "";
  return [
    {
      atMs: Number(seconds) * 1000,
      access,
      program: decoded(field("comm")),
      name: decoded(field("path") || field("name")),
      sourceType: typeOf(field("scontext")),
      targetType: typeOf(field("tcontext")),
      kind: field("tclass"),
      isEnforced: !field("permissive").startsWith("1"),
      line,
    },
  ];
}

/** The kernel writes a name in quotes, or in hexadecimal if it has spaces or other special characters. */
function decoded(value: string): string {
  return value.startsWith('"') ? value.slice(1, -1) : Buffer.from(value, "hex").toString();
}
