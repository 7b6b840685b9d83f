/**
 * Orders QMP commands sent through libvirt, which may reorder concurrent calls. Each command waits for the earlier
 * ones, unless their order is irrelevant. Speed matters: an arriving guest stays paused for a dozen commands.
 */

export type Request = { execute: string; arguments?: Record<string, unknown> };

/** libvirt serves five calls per connection at a time. Keep one free for pings. */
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

/** Returns the command's kind. Commands of one kind may run in any order; undefined forbids reordering. */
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
