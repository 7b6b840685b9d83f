/** Starts and stops the data process's two readers of recovery points together: backups and test boots (`Trials`). */

import { Backups, type BackupsDeps } from "./backup/backups.ts";
import { Trials, type TrialsDeps } from "./trials/trials.ts";

export class Readers {
  readonly #backups: Backups;
  readonly #trials: Trials;

  constructor(deps: BackupsDeps & TrialsDeps) {
    this.#backups = new Backups(deps);
    this.#trials = new Trials(deps);
  }

  /** The backups and test boots, as the control process calls them through `DataSide`. */
  get served(): { backups: Backups; trials: Trials } {
    return { backups: this.#backups, trials: this.#trials };
  }

  /** Returns the ids of the VMs that a backup or a test boot reads now. */
  domains(): string[] {
    return [...this.#backups.domainsRead(), ...this.#trials.domainsRead()];
  }

  async start(): Promise<void> {
    await this.#backups.start();
    await this.#trials.start();
  }

  async stop(): Promise<void> {
    await Promise.all([this.#backups.stop(), this.#trials.stop()]);
  }
}
