/**
 * Watches xenstore for VMs of this host that have shut down: they reboot, power off, are suspended or are gone.
 * xenstore does not say which VM or why; xl does.
 */

import { type Child, startChild } from "../../system/child-process.ts";
import { adminPath } from "../../system/run.ts";

const COMMAND = "xenstore-watch";
const EVENT = "@releaseDomain";
/**
 * Delay before `xenstore-watch` is started again. The command ends when xenstored is restarted, and does not start at
 * all if it is not installed.
 */
const AGAIN_MS = 10_000;

export class ShutdownWatch {
  readonly #onShutdown: () => void;
  #child: Child | undefined;
  #hasBegun = false;
  #isStopped = false;
  #lastAtMs: number | undefined;
  #isWatching = false;
  readonly #stopAtExit = (): void => this.stop();

  /** `onShutdown` is also called once at the beginning, for earlier shutdowns. */
  constructor(onShutdown: () => void) {
    this.#onShutdown = onShutdown;
    process.once("exit", this.#stopAtExit);
  }

  /** When a VM last shut down, by `performance.now()`; undefined if none has since the watch began. */
  get lastAtMs(): number | undefined {
    return this.#lastAtMs;
  }

  /** True while each shutdown is reported. */
  get isWatching(): boolean {
    return this.#isWatching;
  }

  /** Starts the watch, which does not keep this process alive. Idempotent. */
  begin(): void {
    if (this.#hasBegun) return;
    this.#hasBegun = true;
    this.#start();
  }

  stop(): void {
    this.#isStopped = true;
    process.off("exit", this.#stopAtExit);
    this.#child?.kill();
  }

  #start(): void {
    if (this.#isStopped) return;
    startChild(COMMAND, [EVENT], { stdio: ["ignore", "pipe", "ignore"], env: { PATH: adminPath() } }).then(
      (child) => {
        this.#child = child;
        if (this.#isStopped) child.kill();
        child.once("exit", () => this.#again());
        child.stdout!.unref().on("data", () => {
          this.#isWatching = true;
          this.#lastAtMs = performance.now();
          this.#onShutdown();
        });
        child.unref();
      },
      () => this.#again(),
    );
  }

  #again(): void {
    this.#isWatching = false;
    if (!this.#isStopped) setTimeout(() => this.#start(), AGAIN_MS).unref();
  }
}
