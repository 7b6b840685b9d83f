/**
 * Explains a system call that failed because of a limit: what the host lacks, and how the operator raises the limit.
 */

export type Shortage = { lacks: string; remedy: string };

const SHORTAGES: Readonly<Record<string, Shortage>> = {
  EMFILE: {
    lacks: "open files",
    remedy:
      "restart the daemon with a higher limit: `ulimit -n 65536` before `sojourn up`, or `LimitNOFILE=65536` in its unit (`systemctl edit sojourn`)",
  },
  ENFILE: {
    lacks: "open files",
    remedy: "raise the limit of the whole system: `sysctl -w fs.file-max=1000000`",
  },
  EAGAIN: {
    lacks: "processes",
    remedy:
      "raise the daemon's limit: `ulimit -u` before `sojourn up`, or `TasksMax=infinity` in its unit (`systemctl edit sojourn`)",
  },
  ENOMEM: { lacks: "memory", remedy: "`free -m` says what is used; migrate a VM away, or stop one" },
};

export function shortageOfCode(code: string | undefined): Shortage | undefined {
  return code !== undefined && Object.hasOwn(SHORTAGES, code) ? SHORTAGES[code] : undefined;
}

/**
 * Explains an error whose cause is a limit of the system; undefined for any other error. The error may come from the
 * daemon's other process.
 */
export function shortageOf(error: unknown): Shortage | undefined {
  if (!(error instanceof Error && "code" in error && typeof error.code === "string")) return undefined;
  // EAGAIN means a limit only if `spawn` failed with it. A busy socket fails with the same code.
  if (error.code === "EAGAIN" && !error.message.startsWith("spawn ")) return undefined;
  return shortageOfCode(error.code);
}
