/**
 * The program that `xl migrate` runs in place of `libxl-save-helper`. Like that one, it calls `xc_domain_save`, and passes
 * libxc's callbacks on to libxl. It adds the callback `precopy_policy`, so that the daemon decides when the guest is
 * suspended: see save-helper-protocol.ts. Its arguments are Xen's version, and then libxl's.
 *
 * libxl may end it with SIGTERM, and no handler of Node runs while libxc works. So a file says that the dirty page log
 * may be on. If the file stays, the daemon runs this program again, to turn the log off.
 *
 * Xen defines these interfaces in xenguest.h, libxl_save_helper.c and libxl_save_msgs_gen.pl.
 */

import { readSync, rmSync, writeFileSync, writeSync } from "node:fs";
import { createRequire } from "node:module";
import { quietly } from "../../../protocol/errors.ts";
import { COUNT_RECORD, ORDERS, ORDERS_FD, STOP_LOG } from "./save-helper-protocol.ts";

type Koffi = typeof import("koffi");
type Request = { streamFd: number; backFd: number; domid: number };
type PrecopyStats = { iteration: number; dirtyCount: number };

const [STDIN, STDOUT, STDERR] = [0, 1, 2];
/** The numbers of libxl's messages. */
const MESSAGE = { suspend: 3, switchQemuLogdirty: 7, complete: 10 } as const;
/** libxl sets the bit of each message that it expects as a callback. So this also checks their numbers. */
const CALLBACKS = (1 << MESSAGE.suspend) | (1 << MESSAGE.switchQemuLogdirty);
const XCFLAGS_LIVE = 1;
const XC_STREAM_PLAIN = 0;
const POLICY = { abort: -1, continue: 0, stopAndCopy: 1 } as const;
const SHADOW_OP_OFF = 0;
/** Reads the dirty page log without clearing it. */
const SHADOW_OP_PEEK = 12;
const XTL_WARN = 7;

function requestOf(args: readonly string[]): Request {
  const [mode, streamFd, backFd, domid, ...rest] = args;
  if (mode !== "--save-domain" || rest.join() !== [XCFLAGS_LIVE, CALLBACKS, XC_STREAM_PLAIN].join())
    throw new Error(`libxl has passed unknown arguments: ${args.join(" ")}`);
  return { streamFd: Number(streamFd), backFd: Number(backFd), domid: Number(domid) };
}

/** Sends libxl a message, and returns its answer. */
function askLibxl(message: number, ...values: number[]): number {
  const bytes = Buffer.alloc(4 + 4 * values.length);
  bytes.writeUInt16LE(bytes.length - 2, 0);
  bytes.writeUInt16LE(message, 2);
  for (const [index, value] of values.entries()) bytes.writeInt32LE(value, 4 + 4 * index);
  writeSync(STDOUT, bytes);
  const answer = Buffer.alloc(4);
  if (readSync(STDIN, answer) < answer.length) throw new Error("xl has ended");
  return answer.readInt32LE(0);
}

/** Reports the dirty pages until the daemon has decided, and returns its decision for libxc. */
function askDaemon(streamFd: number, dirtyPages: () => number): number {
  const record = Buffer.alloc(8 + COUNT_RECORD.bodyBytes);
  record.writeUInt32LE(COUNT_RECORD.type, 0);
  record.writeUInt32LE(COUNT_RECORD.bodyBytes, 4);
  const order = Buffer.alloc(1);
  do {
    record.writeUInt32LE(dirtyPages(), 8);
    writeSync(streamFd, record);
    if (readSync(ORDERS_FD, order) === 0) return POLICY.abort;
  } while (order[0] === ORDERS.count);
  return order[0] === ORDERS.suspend ? POLICY.stopAndCopy : POLICY.continue;
}

/** Returns `failure` if `work` throws. libxc must get an answer, so that it turns the dirty page log off. */
function orElse(failure: number, work: () => number): number {
  try {
    return work();
  } catch (error) {
    writeSync(STDERR, `sojourn's save helper: ${(error as Error).message}\n`);
    return failure;
  }
}

/** Returns libxc's `struct save_callbacks`. */
function callbacksOf(koffi: Koffi, decide: () => number): Record<string, unknown> {
  koffi.struct("PrecopyStats", { iteration: "unsigned int", written: "unsigned long", dirtyCount: "long" });
  const register = (prototype: string, callback: (...values: never[]) => number): unknown =>
    koffi.register(callback, koffi.pointer(koffi.proto(prototype)));
  return {
    suspend: register("int Suspend(void *data)", () => orElse(0, () => askLibxl(MESSAGE.suspend))),
    // libxc also asks before each further pass, with a count. It makes that pass even if it is told to stop.
    precopyPolicy: register("int Policy(PrecopyStats stats, void *data)", (stats: PrecopyStats) =>
      stats.iteration === 0 || stats.dirtyCount < 0 ? orElse(POLICY.abort, decide) : POLICY.continue,
    ),
    postcopy: null,
    checkpoint: null,
    waitCheckpoint: null,
    switchQemuLogdirty: register(
      "int Logdirty(uint32_t domid, unsigned int enable, void *data)",
      (domid: number, enable: number) =>
        orElse(-1, () => askLibxl(MESSAGE.switchQemuLogdirty, domid, enable)),
    ),
    data: null,
  };
}

function main([version, ...args]: readonly string[]): number {
  const request = args[0] === STOP_LOG ? undefined : requestOf(args);
  const koffi = createRequire(import.meta.url)("koffi") as Koffi;
  const libc = koffi.load("libc.so.6");
  const control = koffi.load(`libxenctrl.so.${version}`);
  const guest = koffi.load(`libxenguest.so.${version}`);
  const exit = libc.func("void _exit(int status)");
  const fdopen = libc.func("void *fdopen(int fd, const char *mode)");
  const createLogger = koffi
    .load("libxentoollog.so.1")
    .func("void *xtl_createlogger_stdiostream(void *file, int level, unsigned int flags)");
  const open = control.func("void *xc_interface_open(void *log, void *builderLog, unsigned int flags)");
  const logdirty = control.func(
    "int64_t xc_logdirty_control(void *xen, uint32_t domid, uint32_t op, void *bitmap, uint64_t pages, uint32_t mode, void *stats)",
  );
  const log: unknown = createLogger(fdopen(STDERR, "w"), XTL_WARN, 0);
  const xen: unknown = open(log, log, 0);
  if (xen === null) throw new Error("xc_interface_open failed");
  if (request === undefined) {
    const shadow = control.func(
      "int xc_shadow_control(void *xen, uint32_t domid, unsigned int op, void *mb, unsigned int mode)",
    );
    return shadow(xen, Number(args[1]), SHADOW_OP_OFF, null, 0) < 0 ? 1 : 0;
  }
  const { streamFd, backFd, domid } = request;
  const dirtyPages = (): number => {
    // The number of faults, and the number of dirty pages.
    const stats = Buffer.alloc(8);
    if (logdirty(xen, domid, SHADOW_OP_PEEK, null, 0, 0, stats) < 0)
      throw new Error(`Xen does not count the guest's dirty pages (errno ${koffi.errno()})`);
    return stats.readUInt32LE(4);
  };
  const callbacks = callbacksOf(koffi, () => askDaemon(streamFd, dirtyPages));
  koffi.struct("Callbacks", Object.fromEntries(Object.keys(callbacks).map((name) => [name, "void *"])));
  const save = guest.func(
    "int xc_domain_save(void *xen, int fd, uint32_t domid, uint32_t flags, Callbacks *callbacks, int type, int backFd)",
  );
  const mark = String(process.env.SOJOURN_LOG_MARK);
  // A full disk must not keep the VM from leaving.
  quietly(() => writeFileSync(mark, ""));
  const result = Number(save(xen, streamFd, domid, XCFLAGS_LIVE, callbacks, XC_STREAM_PLAIN, backFd));
  const errno = result === 0 ? 0 : koffi.errno();
  quietly(() => rmSync(mark));
  askLibxl(MESSAGE.complete, result, errno);
  // Skip Node's own shutdown: libxl ends the stream only when this process has ended, and the guest is suspended.
  return exit(0);
}

process.exitCode = orElse(1, () => main(process.argv.slice(2)));
