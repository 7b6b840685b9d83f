/**
 * Keeps the order of QMP commands that go through libvirt, which keeps none among concurrent calls. A command waits for
 * those before it, unless their order makes no difference. A guest that has just arrived is frozen during a dozen commands.
 */

export type Request = { execute: string; arguments?: Record<string, unknown> };

/** libvirt serves five calls of a connection at a time, and would not read a ping behind them. */
const AT_ONCE_MAX = 4;

export class CommandOrder {
  /** The latest commands, which may run together. They begin when `before` has resolved. */
  #group = { kind: undefined as string | undefined, before: Promise.resolve(), ends: [] as Promise<void>[] };

  /** Calls `send` when it is the command's turn, and returns its result. */
  run<Result>(request: Request, send: () => Promise<Result>): Promise<Result> {
    const kind = kindOf(request);
    const { kind: lastKind, ends } = this.#group;
    if (kind === undefined || kind !== lastKind || ends.length >= AT_ONCE_MAX)
      this.#group = { kind, before: Promise.all(ends).then(ignore), ends: [] };
    const result = this.#group.before.then(send);
    this.#group.ends.push(result.then(ignore, ignore));
    return result;
  }
}

/** Commands of the same kind may run in any order. Undefined for a command that has to keep its place. */
function kindOf({ execute, arguments: options }: Request): string | undefined {
  if (execute.startsWith("query-")) return "query";
  return execute === "blockdev-add" && isOnExport(options) ? "export" : undefined;
}

/** True for a new node that opens an NBD export, and refers to no other node. */
function isOnExport(options: unknown): boolean {
  const { driver, file } = Object(options) as { driver?: unknown; file?: unknown };
  return driver === "nbd" || (driver === "raw" && isOnExport(file));
}

function ignore(): void {}
