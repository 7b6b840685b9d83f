/** Explains why the system could not run the file of a hook. */

import { access, open, readlink, realpath, stat } from "node:fs/promises";
import { basename, delimiter, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { mountOf, mountsOf } from "../mounts.ts";

/** Explains why the system could not start the hook at `path`, and names the command that helps. */
export async function whyNotBegun(path: string, error: unknown): Promise<string> {
  const { code, message } = error as NodeJS.ErrnoException;
  if (code === "EACCES") {
    // This only adds to the message of an error.
    const found = await stat(path).catch(() => undefined);
    if (found?.isDirectory())
      return "it is a folder: put one executable file in its place, which runs the others";
    const mount = await noexecMountOf(path);
    if (mount !== undefined && (found?.mode ?? 0) & 0o111) {
      const allow = toType`mount -o remount,exec ${mount}`;
      return `EACCES, nothing may be executed on ${mount}, which is mounted with noexec: ${allow}, or set hooks.folder in config.json to a folder elsewhere`;
    }
    return `EACCES, it may not be executed: ${toType`chmod +x ${path}`}`;
  }
  if (code !== "ENOENT" && code !== "ENOEXEC") return message;
  const reason = await whyNotInterpreted(path);
  if (reason !== undefined) return reason;
  if (code === "ENOEXEC")
    return 'it does not begin with a line such as "#!/bin/sh": nothing may come before that, not even a byte-order mark';
  // This fails if the hook is no link.
  const link = await readlink(path).catch(() => undefined);
  return link === undefined ? message : `it is a link to ${link}, which does not exist`;
}

/** Returns the mount point of the file's file system if it is mounted with `noexec`. */
async function noexecMountOf(path: string): Promise<string | undefined> {
  const mount = mountOf(await realpath(path), mountsOf("self"));
  return mount?.options.includes("noexec") ? mount.folder : undefined;
}

/** The exit codes of `env` and of shells for a program that does not exist, or cannot be executed. */
const NOT_FOUND = [126, 127];

/** Explains a hook's exit code. */
export async function whyEnded(path: string, code: number): Promise<string> {
  const reason = NOT_FOUND.includes(code) ? await whyNotInterpreted(path) : undefined;
  return `it ended with exit code ${code}${reason === undefined ? "" : `: ${reason}`}`;
}

/** Finds what is wrong with the first line of a script, which names the program that interprets it. */
async function whyNotInterpreted(path: string): Promise<string | undefined> {
  const [, interpreter = "", argument = "", rest = ""] =
    /^#![ \t]*([^ \t\r]+)[ \t]*([^ \t\r]*)([^\n]*)$/.exec(await firstLineOf(path).catch(() => "")) ?? [];
  if (interpreter === "") return undefined;
  if (rest.endsWith("\r")) return `it has Windows line endings: ${toType`sed -i 's/\\r$//' ${path}`}`;
  const isEnv = basename(interpreter) === "env" && /^[\w.+]/.test(argument) && !argument.includes("=");
  const folders = isEnv ? (process.env.PATH ?? "").split(delimiter) : [""];
  const program = isEnv ? argument : interpreter;
  for (const folder of folders) if (await exists(join(folder, program))) return undefined;
  return `there is no ${program}, which its first line names`;
}

async function exists(path: string): Promise<boolean> {
  return access(path).then(
    () => true,
    () => false,
  );
}

async function firstLineOf(path: string): Promise<string> {
  const file = await open(path);
  try {
    const { buffer, bytesRead } = await file.read(Buffer.alloc(256), 0, 256, 0);
    return buffer.toString("latin1", 0, bytesRead).split("\n")[0]!;
  } finally {
    await file.close();
  }
}
