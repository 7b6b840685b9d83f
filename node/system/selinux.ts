/**
 * Reads SELinux's mode, and creates files and sockets with a label. `root` is the folder with the host's files: `/`,
 * except in tests.
 */

import { closeSync, constants, openSync, readFileSync, writeSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../protocol/errors.ts";

/** The labels of new objects. A listening unix socket has both: one for its file, and one for the socket itself. */
export type Labels = { file?: string; socket?: string };

const ATTRIBUTES = { file: "fscreate", socket: "sockcreate" } as const;
const DEFAULT_LABEL = "\n";

export function selinuxMode(root = "/"): "enforcing" | "permissive" | "off" {
  try {
    const text = readFileSync(join(root, "sys/fs/selinux/enforce"), "utf8");
    return text.trim() === "1" ? "enforcing" : "permissive";
  } catch (error) {
    // Only SELinux itself forbids reading this file, and only while it is enforced.
    return (error as NodeJS.ErrnoException).code === "EACCES" ? "enforcing" : "off";
  }
}

/**
 * Calls `create`, and gives these labels to all that it creates before it returns. The setting belongs to this thread,
 * so it reaches `listen` and the synchronous file functions, but not the asynchronous ones.
 */
export function withLabels<T>(labels: Labels, create: () => T, root = "/"): T {
  if (selinuxMode(root) === "off") return create();
  const kinds = (["file", "socket"] as const).filter((kind) => labels[kind]);
  // Ignore the error: the default label may do. If it does not, SELinux logs a denial, which `doctor` explains.
  const changed = kinds.filter((kind) => quietly(() => setLabel(kind, labels[kind]!, root)));
  try {
    return create();
  } finally {
    for (const kind of changed) setLabel(kind, DEFAULT_LABEL, root);
  }
}

export function fileLabel(type: string): string {
  return `system_u:object_r:${type}:s0`;
}

/** Returns the type in a label, which has the form `user:role:type:level`. */
export function typeOf(label: string): string {
  return label.split(":")[2] ?? "";
}

function setLabel(kind: keyof Labels, label: string, root: string): true {
  const path = join(root, "proc/thread-self/attr", ATTRIBUTES[kind]);
  const fd = openSync(path, constants.O_WRONLY | constants.O_TRUNC);
  try {
    writeSync(fd, label);
    return true;
  } finally {
    closeSync(fd);
  }
}
