/** The calls from the data process to the spawner process (spawner.ts). */

import type { SpawnOptions } from "node:child_process";

/** Raise this with each change of the calls: after an update, a running daemon starts the new version's spawner. */
export const REVISION = 1;
/** The spawner's socket on which a child's descriptors arrive, before `start` is called. */
export const DESCRIPTORS_FD = 4;

export type Exit = { code: number | null; signal: NodeJS.Signals | null };

export type StartOptions<Stream = "ignore" | "pipe" | number> = Pick<
  SpawnOptions,
  "cwd" | "detached" | "env" | "uid" | "gid"
> & {
  stdio: readonly Stream[];
  /** The child's file mode mask, in octal. By default that of this process. */
  umask?: string | undefined;
};

export type RunOptions = Pick<SpawnOptions, "cwd" | "uid" | "gid" | "env"> & {
  /** The program gets SIGTERM after this time, and SIGKILL after twice this time. */
  timeoutMs: number;
  input?: string;
  /** Set this in a process that may have LevelDB open: see `inherited-descriptors.ts`. */
  closesDescriptors?: boolean;
};

/** The fields of a `ProgramFailed`. */
export type RunFailure = {
  message: string;
  isMissing: boolean;
  isLate: boolean;
  stdout: string;
  cause: object;
};

export type SpawnerCalls = {
  revision(): Promise<number>;
  /** Returns the child's process id. Call `exitOf` next. */
  start(program: string, args: readonly string[], options: StartOptions<"ignore" | "sent">): Promise<number>;
  exitOf(pid: number): Promise<Exit>;
  kill(pid: number, signal: NodeJS.Signals): Promise<void>;
  run(program: string, args: readonly string[], options: RunOptions): Promise<string | RunFailure>;
};
