/**
 * Resumes a suspended guest where it was stopped, by `libxl_domain_resume`; xl has a command for this only since 4.20. It
 * runs in a process of its own, because libxl must control all child processes and signals. Its argument is the domid. It
 * exits with 0 when the guest runs.
 */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

type Koffi = typeof import("koffi");

/** The version argument of `libxl_ctx_alloc`: 0 in all releases of libxl. */
const LIBXL_VERSION = 0;
const XTL_ERROR = 7;
const STDERR = 2;
/**
 * An option of `libxl_domain_resume`: the guest's front-end drivers continue as they were, instead of connecting
 * again.
 */
const SUSPEND_CANCEL = 1;

function main(domid: number): number {
  const koffi = createRequire(import.meta.url)("koffi") as Koffi;
  const [major, minor] = ["major", "minor"].map((part) =>
    readFileSync(`/sys/hypervisor/version/${part}`, "utf8").trim(),
  );
  const libxl = koffi.load(`libxenlight.so.${major}.${minor}`);
  const log = koffi.load("libxentoollog.so.1");
  const libc = koffi.load("libc.so.6");
  const fdopen = libc.func("void *fdopen(int fd, const char *mode)");
  const createLogger = log.func(
    "void *xtl_createlogger_stdiostream(void *file, int level, unsigned int flags)",
  );
  const contextAlloc = libxl.func(
    "int libxl_ctx_alloc(_Out_ void **ctx, int version, unsigned int flags, void *log)",
  );
  const resume = libxl.func("int libxl_domain_resume(void *ctx, uint32_t domid, int cancel, void *how)");
  const context: [unknown] = [null];
  const failed = Number(
    contextAlloc(context, LIBXL_VERSION, 0, createLogger(fdopen(STDERR, "w"), XTL_ERROR, 0)),
  );
  if (failed !== 0) return failed;
  return Number(resume(context[0], domid, SUSPEND_CANCEL, null));
}

const result = main(Number(process.argv[2]));
if (result !== 0) process.stderr.write(`libxl_domain_resume: ${result}\n`);
process.exitCode = result === 0 ? 0 : 1;
