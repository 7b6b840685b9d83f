/**
 * Compiles `writes.bpf.c` into `../tracker-program.ts`. Run `npm run tracker` after a change to it. Needs clang, llvm-strip
 * and the headers of libbpf (Debian: clang, llvm, libbpf-dev).
 */

import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

const SOURCE = fileURLToPath(new URL("writes.bpf.c", import.meta.url));

/** The digest of `writes.bpf.c`. The generated file contains it, to show from which text it was compiled. */
export function sourceDigest(): string {
  return createHash("sha256").update(readFileSync(SOURCE)).digest("hex");
}

function compile(): Buffer {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-tracker-"));
  const object = join(folder, "writes.o");
  try {
    // The folder in which Debian keeps the C library's headers for this machine type.
    const include = `-I/usr/include/${process.arch === "arm64" ? "aarch64" : "x86_64"}-linux-gnu`;
    const options = ["-O2", "-g", "-target", "bpf", "-mcpu=v3", "-Wall", include];
    // The object contains its source's path: use one that does not depend on this machine.
    const source = ["-ffile-compilation-dir=.", "-c", basename(SOURCE)];
    execFileSync("clang", [...options, ...source, "-o", object], { cwd: dirname(SOURCE), stdio: "inherit" });
    execFileSync("llvm-strip", ["-g", object]);
    return readFileSync(object);
  } finally {
    rmSync(folder, { recursive: true });
  }
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const lines =
    compile()
      .toString("base64")
      .match(/.{1,96}/g) ?? [];
  const text = [
    "/** The compiled eBPF program that tracks writes, in base64. `npm run tracker` makes it from `tracker/writes.bpf.c`. */",
    "export const TRACKER_PROGRAM_BASE64 =",
    `${lines.map((line) => `  "${line}"`).join(" +\n")};`,
    "",
    "/** SHA-256 of the `tracker/writes.bpf.c` from which the program was compiled. */",
    `export const TRACKER_SOURCE_SHA256 = "${sourceDigest()}";`,
    "",
  ].join("\n");
  writeFileSync(new URL("../tracker-program.ts", import.meta.url), text);
}
