/**
 * Fault injection that ships with Sojourn: at named points of a migration, a test or an operator of a test cluster can
 * make the daemon die, fail or stall, to prove that it survives crashes.
 *
 * Faults work only on a host with `faults: true` in its configuration. On other hosts, a point costs one check of a
 * boolean. An action happens once; then its point is disarmed.
 */
import { NodeError } from "./errors.ts";

/**
 * The points at which a fault can happen, each with the state of the migration at that point. To add a point, add a
 * line here and call `point` in the code.
 */
export const FAULT_POINTS = {
  "source-reconciling": "digests arrived for the sync method `hashes` and are about to be compared",
  "source-precopy": "a message of blocks is about to be read and sent in pre-copy",
  "source-memory-copy": "the hypervisor's stream is about to begin",
  "source-freezing": "the VM is frozen; its disks are not fenced yet",
  "source-frozen": "the VM is frozen and its disks are fenced; `prepare` was not sent",
  "source-before-handover-persist": "the destination is prepared; the handover is not in the journal",
  "source-after-handover-persist": "the handover is in the journal and was not sent",
  "source-handover-sent": "the handover was given to the network",
  "source-resumed": "the VM runs at the destination; its frozen remains are still here",
  "source-postcopy": "a message of blocks is about to be read and sent in post-copy",
  "source-completed": "the journal holds `completed`; the disks are not a replica yet",
  "destination-receiving": "blocks arrived in pre-copy and are about to be written",
  "destination-before-prepared-persist":
    "the missing blocks and the log are durable; `prepared` is not in the journal",
  "destination-after-prepared-persist": "`prepared` is in the journal and was not sent",
  "destination-prepared": "`prepared` was given to the network",
  "destination-handover-received": "the handover arrived; the journal does not say so yet",
  "destination-owner-persisted": "the journal makes this host the owner; the VM is still suspended",
  "destination-resumed": "the VM runs and `resumed` was given to the network",
  "destination-postcopy": "blocks arrived in post-copy and are about to be written",
  "destination-superseding-write": "a guest write over a missing block was issued and not acknowledged",
  "destination-before-synchronised-persist":
    "nothing is missing, all is flushed; the journal does not say so yet",
  "source-point-frozen": "the guest's file systems are frozen; the cut is not taken yet",
  "source-point-sending": "some blocks of a point are about to be read: in a pass, or from its snapshot",
  "destination-point-arriving": "blocks of a point arrived and are about to be written",
  "destination-point-before-whole":
    "a point arrived completely and is flushed; the journal does not say so yet",
  "destination-point-whole": "the journal says that a point is whole; its undo logs are still there",
  "source-point-exporting": "some blocks are about to be read for the file of an export",
  "memory-sending": "a frame of memory is about to be sent; `throw` ends the session, as a lost link does",
  "restore-before-commit":
    "a restore has its new files, and the VM is off; the journal does not name them yet",
  "restore-committed": "the journal names a restore's new files; they are not in their places yet",
  restoring: "the daemon was started again and listens; it has not looked into its journal",
} as const;

export type FaultPoint = keyof typeof FAULT_POINTS;

/**
 * What happens at the point. `kill`: the whole daemon gets SIGKILL. `exit`: this process ends with FAULT_EXIT_CODE.
 * `throw`: the code at the point gets the error FAULT_INJECTED. `stall`: the code waits for `ms`. `release`: ends a
 * stall at this point at once.
 */
export type FaultAction =
  | { type: "kill" }
  | { type: "exit" }
  | { type: "throw" }
  | { type: "stall"; ms: number }
  | { type: "release" };

/** `nth`: the action happens when the point is reached for the nth time from now on. */
export type Fault = { point: FaultPoint; action: FaultAction; nth: number };

export const FAULT_EXIT_CODE = 70;

/** The environment variable that lists faults for the daemon's start: `name[:action[:nth]]`, separated by commas. */
const FAULT_VARIABLE = "SOJOURN_FAULT";

export type FaultOptions = {
  /** True if the configuration has `faults: true`. Otherwise no fault can happen. */
  readonly enabled: boolean;
  /** Returns the ids of the daemon's other processes. The action `kill` ends them before it ends this one. */
  readonly pidsToKill?: () => readonly number[];
  /** Called before an action happens. */
  readonly onFault?: (fault: Fault) => void;
};

export class FaultPoints {
  readonly #enabled: boolean;
  readonly #options: FaultOptions;
  readonly #armed = new Map<FaultPoint, { fault: Fault; left: number }>();
  readonly #stalled = new Map<FaultPoint, Set<() => void>>();

  constructor(options: FaultOptions) {
    this.#enabled = options.enabled;
    this.#options = options;
  }

  /** Makes `FaultPoints` with the faults that the environment variable lists. Throws FAULTS_DISABLED, USAGE. */
  static fromEnvironment(
    environment: Readonly<Record<string, string | undefined>>,
    options: FaultOptions,
  ): FaultPoints {
    const faults = new FaultPoints(options);
    const spec = environment[FAULT_VARIABLE];
    if (spec !== undefined && spec !== "") faults.arm(spec);
    return faults;
  }

  /**
   * Adds faults such as `source-frozen:stall:500:2`, separated by commas. If one is invalid, adds none and throws
   * USAGE. Throws FAULTS_DISABLED.
   */
  arm(spec: string): readonly Fault[] {
    if (!this.#enabled) throw new NodeError("FAULTS_DISABLED", { spec });
    const faults = spec.split(",").map((text) => parseFault(text.trim()));
    for (const fault of faults) {
      if (fault.action.type === "release") this.#release(fault.point);
      else this.#armed.set(fault.point, { fault, left: fault.nth });
    }
    return faults;
  }

  armed(): readonly Fault[] {
    return [...this.#armed.values()].map(({ fault }) => fault);
  }

  /**
   * Marks a point in the code at which a fault can happen. Await the result if there is one. Does nothing unless the
   * configuration allows faults.
   */
  point(name: FaultPoint): Promise<void> | undefined {
    return this.#enabled ? this.#reach(name) : undefined;
  }

  #reach(name: FaultPoint): Promise<void> | undefined {
    const armed = this.#armed.get(name);
    if (armed === undefined || --armed.left > 0) return undefined;
    this.#armed.delete(name);
    this.#options.onFault?.(armed.fault);
    return this.#act(armed.fault);
  }

  /**
   * Carries out a fault's action. An error always rejects the promise and is never thrown directly, so that
   * callers of `point` have one case to handle.
   */
  async #act({ point, action }: Fault): Promise<void> {
    switch (action.type) {
      case "kill":
        for (const pid of this.#options.pidsToKill?.() ?? []) killIfThere(pid);
        process.kill(process.pid, "SIGKILL");
        // Wait for ever: the signal may need a moment to end this process, and the code after the point must
        // not run.
        return new Promise(() => {});
      case "exit":
        return process.exit(FAULT_EXIT_CODE);
      case "throw":
        throw new NodeError("FAULT_INJECTED", { point });
      case "stall":
        return this.#stall(point, action.ms);
      case "release":
        return;
    }
  }

  async #stall(point: FaultPoint, ms: number): Promise<void> {
    const stalled = this.#stalled.get(point) ?? new Set();
    this.#stalled.set(point, stalled);
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, ms);
    stalled.add(resolve);
    await promise;
    clearTimeout(timer);
    stalled.delete(resolve);
  }

  #release(point: FaultPoint): void {
    this.#armed.delete(point);
    for (const resolve of this.#stalled.get(point) ?? []) resolve();
  }
}

function killIfThere(pid: number): void {
  // Ignore numbers that do not name a single process: zero and negative ones would end a whole process group.
  if (!Number.isInteger(pid) || pid <= 1 || pid === process.pid) return;
  try {
    process.kill(pid, "SIGKILL");
  } catch (error) {
    if (!(error instanceof Error && "code" in error && error.code === "ESRCH")) throw error;
  }
}

/**
 * Parses `name[:kill|exit|throw[:nth]]`, `name:release` or `name:stall:ms[:nth]`. Without an action it means `kill`.
 * Throws USAGE.
 */
export function parseFault(text: string): Fault {
  const [name = "", type = "kill", ...rest] = text.split(":");
  if (!isFaultPoint(name)) {
    throw new NodeError("USAGE", {
      reason: `no fault point is called "${name}"; there are ${Object.keys(FAULT_POINTS).join(", ")}`,
    });
  }
  const ms = type === "stall" ? Number(rest.shift()) : 0;
  const nth = Number(rest.shift() ?? 1);
  if (!isAction(type) || rest.length > 0 || !isCount(nth, 1) || !isCount(ms, 0)) {
    const forms = "name[:kill|exit|throw[:nth]], name:release or name:stall:ms[:nth]";
    throw new NodeError("USAGE", { reason: `"${text}" is not a fault; write ${forms}` });
  }
  return { point: name, action: type === "stall" ? { type, ms } : { type }, nth };
}

function isAction(type: string): type is FaultAction["type"] {
  return ["kill", "exit", "throw", "stall", "release"].includes(type);
}

function isFaultPoint(name: string): name is FaultPoint {
  return Object.hasOwn(FAULT_POINTS, name);
}

function isCount(value: number, least: number): boolean {
  return Number.isSafeInteger(value) && value >= least && value < 2 ** 31;
}
