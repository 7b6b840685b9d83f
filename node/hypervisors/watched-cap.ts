/**
 * A cap on a guest's vCPUs that the kernel, libvirt or Xen enforces, and that would therefore outlive this process. Two
 * things keep it from doing so:
 *
 * - A shell, started before the cap is set, lifts it as soon as this process ends.
 * - A note in the VM's folder, written before the cap is set, lets the next daemon lift it if that shell was killed too.
 */

import { readFile, rm } from "node:fs/promises";
import type { Socket } from "node:net";
import { join } from "node:path";
import type { z } from "zod";
import { quietly } from "../../protocol/errors.ts";
import { unlessMissing } from "../../storage/files/missing.ts";
import { KeyedLock } from "../../storage/queues.ts";
import { type Child, startChild } from "../system/child-process.ts";
import { replaceFile } from "../system/replace-file.ts";
import { adminPath } from "../system/run.ts";
import { DomainFolder } from "./domain-folder.ts";
import type { CapWish, CpuCap } from "./hypervisor.ts";

/** How one hypervisor caps its guests. A `Note` has all that is needed to lift a guest's cap. */
export type CapMeans<Note> = {
  readonly note: z.ZodType<Note>;
  usedCores(id: string): Promise<number>;
  /** Called before the first cap is set. */
  prepare(id: string): Promise<Note>;
  /** Returns the cap in cores. */
  apply(note: Note, wish: CapWish): Promise<number>;
  /** Idempotent. Also succeeds if the guest has ended. */
  undo(note: Note): Promise<void>;
  /** A script for `sh` that does the same as `undo`, and the values of its parameters. */
  undoScript(note: Note): { script: string; values: readonly string[] };
};

type Cap<Note> = { note: Note; watcher?: Child; wish?: CapWish; retry?: NodeJS.Timeout };

const NOTE_FILE = "cpu-cap.json";
const RETRY_MS = 2_000;
/** Waits for the end of its input, which only this process holds open, or for a signal. */
const WATCHER = "trap : HUP INT TERM; read _";

export class WatchedCap<Note> implements CpuCap {
  readonly #means: CapMeans<Note>;
  readonly #runDir: string;
  readonly #caps = new Map<string, Cap<Note>>();
  readonly #lock = new KeyedLock();

  constructor(means: CapMeans<Note>, runDir: string) {
    this.#means = means;
    this.#runDir = runDir;
  }

  usedCores(id: string): Promise<number> {
    return this.#means.usedCores(id);
  }

  set(id: string, wish: CapWish): Promise<number> {
    return this.#lock.run(id, async () => {
      const cap = (await this.#find(id)) ?? { note: await this.#means.prepare(id) };
      clearTimeout(cap.retry);
      if (cap.watcher === undefined) {
        await replaceFile(this.#notePath(id), JSON.stringify(cap.note));
        cap.watcher = await startWatcher(this.#means.undoScript(cap.note));
      }
      this.#caps.set(id, cap);
      cap.wish = wish;
      return this.#means.apply(cap.note, wish);
    });
  }

  lift(id: string): Promise<void> {
    return this.#lock.run(id, async () => {
      const cap = await this.#find(id);
      if (cap === undefined) return;
      clearTimeout(cap.retry);
      delete cap.wish;
      try {
        await this.#means.undo(cap.note);
      } catch (error) {
        // Only the first failure is reported.
        cap.retry = setTimeout(() => void this.lift(id).catch(() => undefined), RETRY_MS).unref();
        this.#caps.set(id, cap);
        throw error;
      }
      this.#caps.delete(id);
      cap.watcher?.kill("SIGKILL");
      await rm(this.#notePath(id), { force: true });
    });
  }

  /** True if this process has capped the guest, and not lifted the cap. */
  has(id: string): boolean {
    return this.#caps.has(id);
  }

  /** Runs `work` while the cap does not change. `note` is undefined if the guest has none. */
  during<T>(id: string, work: (note: Note | undefined) => Promise<T>): Promise<T> {
    return this.#lock.run(id, async () => work((await this.#find(id))?.note));
  }

  /** Lifts the cap for as long as `work` takes. */
  without<T>(id: string, work: () => Promise<T>): Promise<T> {
    return this.#lock.run(id, async () => {
      const cap = await this.#find(id);
      if (cap !== undefined) await this.#means.undo(cap.note);
      const result = await work();
      // Ignore the error: the guest may have ended. If not, the next memory pass shows that it needs a cap.
      if (cap?.wish !== undefined) await this.#means.apply(cap.note, cap.wish).catch(() => undefined);
      return result;
    });
  }

  async #find(id: string): Promise<Cap<Note> | undefined> {
    const known = this.#caps.get(id);
    if (known !== undefined) return known;
    const text = await readFile(this.#notePath(id), "utf8").catch(unlessMissing);
    if (text === undefined) return undefined;
    return quietly(() => ({ note: this.#means.note.parse(JSON.parse(text)) }));
  }

  #notePath(id: string): string {
    return join(new DomainFolder({ runDir: this.#runDir, id }).path, NOTE_FILE);
  }
}

async function startWatcher({ script, values }: ReturnType<CapMeans<unknown>["undoScript"]>): Promise<Child> {
  const watcher = await startChild("sh", ["-c", `${WATCHER}; ${script}`, "sojourn-cap-guard", ...values], {
    // Give the shell its own session, so that it survives a signal to the daemon's process group.
    detached: true,
    stdio: ["pipe", "ignore", "ignore"],
    env: { PATH: adminPath() },
  });
  watcher.unref();
  (watcher.stdin as Socket).on("error", () => {}).unref();
  return watcher;
}
