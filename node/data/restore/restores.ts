/**
 * Runs this host's restores: from a backup folder or a recovery point, over a VM or as a new one.
 *
 *    open ──▶ plan ──▶ fetch the disks into new files ──▶ (the VM is shut down) ──▶ commit
 *
 * The VM is untouched until the commit. So it may run while its disks are fetched, and a recovery point is not
 * displaced by the last point that a shutdown sends.
 */

import { existsSync } from "node:fs";
import { dirname } from "node:path";
import { messageOf } from "../../../protocol/errors.ts";
import type { Reserve } from "../../../storage/files/free-space.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { makeDomainFolder } from "../../config/host-paths.ts";
import { NodeError } from "../../errors/errors.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import type {
  RestoredState,
  RestoreOrigin,
  RestoreOutcome,
  RestorePlan,
  RestoreSide,
  RestoreTarget,
} from "../../ipc/restore-side.ts";
import { type CloseLater, closingWith } from "../../system/closing.ts";
import type { Job } from "../domains/jobs.ts";
import { FileSocket } from "../export/file-socket.ts";
import type { BulkDeps } from "../transfer/connection.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { fetchDisks, fetchLayers, reserveAsBefore } from "./fetch-disks.ts";
import { type PendingDeps, type PendingRestore, PendingRestores, pendingOf } from "./pending-restores.ts";
import { openPoint, openRemotePoint, type ServingDeps, servePoints } from "./point-source.ts";
import { reconnecting } from "./reconnecting-source.ts";
import { replacedFolder } from "./replaced-states.ts";
import { type Plan, planRestore } from "./restore-plan.ts";
import { DescribedState, type RestoreSource } from "./restore-source.ts";
import { commitNew, commitOver, type SwitchDeps } from "./switch-disks.ts";

export type RestoresDeps = SwitchDeps &
  PendingDeps &
  BulkDeps &
  ServingDeps & {
    room: Pick<ReceptionRoom, "reserves" | "meter" | "demand">;
    addressOf(host: string): Promise<string>;
  };

/** One restore. Its steps run one at a time, so that `end` can wait for the present one. */
class Run {
  readonly queue = new SerialQueue();
  readonly stop = new AbortController();
  readonly progress = { doneBytes: 0, totalBytes: 0 };
  readonly #open = new AsyncDisposableStack();
  link?: FileSocket;
  opened?: { origin: RestoreOrigin; source: RestoreSource; state: RestoredState };
  plan?: Plan;
  pending?: PendingRestore | undefined;
  job?: Job;
  /** Warnings about the fetched disks. */
  notes: readonly string[] = [];
  readonly later = closingWith(this.#open);

  async closeSource(): Promise<void> {
    this.link?.end("the transfer has already ended");
    await this.#open.disposeAsync();
  }
}

export class Restores implements RestoreSide {
  readonly #deps: RestoresDeps;
  readonly #pending: PendingRestores;
  readonly #runs = new Map<string, Run>();

  constructor(deps: RestoresDeps) {
    this.#deps = deps;
    this.#pending = new PendingRestores(deps);
  }

  /** Settles unfinished restores, and serves points. Call this before the network starts and any disks are opened. */
  async start(): Promise<void> {
    await servePoints(this.#deps);
    await this.#pending.settleAll();
  }

  async stop(): Promise<void> {
    await Promise.allSettled([...this.#runs.keys()].map((id) => this.end(id)));
  }

  listen(id: string): Promise<string> {
    this.#runs.set(id, new Run());
    return this.#step(id, async (run) => {
      run.link = await FileSocket.listen(this.#deps.paths.runDir);
      return run.link.path;
    });
  }

  open(id: string, origin: RestoreOrigin): Promise<RestoredState> {
    if (origin !== "folder") this.#runs.set(id, new Run());
    return this.#step(id, async (run) => {
      const source =
        origin === "folder" ? await run.link!.file<RestoreSource>() : await this.#point(origin, run.later);
      const state = DescribedState.parse(await source.describe());
      run.opened = { origin, source, state };
      return state;
    });
  }

  async #point(
    { host, bandwidth = [], ...wanted }: Exclude<RestoreOrigin, "folder">,
    later: CloseLater,
  ): Promise<RestoreSource> {
    const { self, clock, addressOf, nameOf, metadata } = this.#deps;
    if (host === self) return openPoint(this.#deps, wanted, later);
    const hostName = await nameOf(host);
    const { generation } = (await metadata.domains.get(wanted.domain)) ?? {};
    const limiter = new RateLimiter(clock, bandwidth);
    const open = async (point: string, closeLater: CloseLater): Promise<RestoreSource> =>
      openRemotePoint(
        this.#deps,
        { ...wanted, point, generation, hostName, limiter, address: await addressOf(host) },
        closeLater,
      );
    return reconnecting({ open, point: wanted.point, hostName }, later);
  }

  plan(id: string, target: RestoreTarget): Promise<RestorePlan> {
    return this.#step(id, async (run) => {
      const { origin, state } = run.opened!;
      const { domains } = this.#deps;
      const planned = (): Promise<Plan> =>
        planRestore(this.#deps, { state, target, isPoint: origin !== "folder" });
      const known = "domain" in target ? await domains.mine(target.domain) : undefined;
      if (known !== undefined) domains.jobs.refuse(known, "restore");
      const plan = await (known === undefined ? planned() : domains.promptly(known, planned));
      run.job = await domains.jobs.begin(plan.record, "restore");
      run.plan = plan;
      return { config: plan.config, losses: plan.losses, notes: [...state.notes, ...plan.notes] };
    });
  }

  fetch(id: string): Promise<void> {
    return this.#step(id, async (run) => {
      const { self, paths } = this.#deps;
      const [{ origin, source, state }, plan] = [run.opened!, run.plan!];
      await this.#note(run, pendingOf(plan));
      makeDomainFolder(paths, plan.record.id);
      await fetchLayers(this.#deps, plan, { source, signal: run.stop.signal, offered: state.layers ?? [] });
      await fetchDisks(plan.disks, {
        source,
        isRemote: origin !== "folder" && origin.host !== self,
        reserves: await this.#reserves(plan),
        signal: run.stop.signal,
        progress: run.progress,
      });
      await run.closeSource();
      run.notes = await reserveAsBefore(plan.disks, run.stop.signal);
    });
  }

  async progress(id: string): Promise<{ doneBytes: number; totalBytes: number }> {
    return this.#runs.get(id)?.progress ?? { doneBytes: 0, totalBytes: 0 };
  }

  commit(id: string): Promise<RestoreOutcome> {
    return this.#step(id, async (run) => {
      const { domains, paths } = this.#deps;
      const plan = run.plan!;
      const { id: domain } = plan.record;
      const step = {
        plan,
        reserves: await this.#reserves(plan),
        note: (next: PendingRestore) => this.#note(run, next),
      };
      let unkept: string[] = [];
      const work = async (): Promise<string[]> => {
        try {
          if (plan.before === undefined) await commitNew(this.#deps, step);
          else {
            await domains.jobs.refuseUndecided(plan.record);
            unkept = await commitOver(this.#deps, step);
          }
        } catch (error) {
          await this.#settle(run);
          throw error;
        }
        return this.#settle(run).catch((error: unknown) => {
          if (error instanceof NodeError && error.code === "RESTORE_UNFINISHED") throw error;
          return [
            `the restore is done, but some of its files could not be moved to their final paths: ${messageOf(error)}`,
          ];
        });
      };
      const notes = await domains.jobs.run(plan.record, "switch", work);
      const replaced = replacedFolder(paths, domain, plan.stamp);
      return {
        domain,
        notes: [...run.notes, ...notes],
        ...(existsSync(replaced) && { replaced, ...(unkept.length > 0 && { unkept }) }),
      };
    });
  }

  async end(id: string): Promise<void> {
    const run = this.#runs.get(id);
    if (run === undefined) return;
    run.stop.abort(new Error("it was interrupted"));
    // This ends a step that waits for the source.
    await run.closeSource();
    await run.queue
      .run(() => this.#settle(run))
      .finally(() => {
        run.link?.end("the transfer has already ended");
        run.job?.finish();
        this.#runs.delete(id);
      });
  }

  async #reserves({ disks }: Plan): Promise<Reserve[]> {
    const { room, metadata } = this.#deps;
    const folders = disks.map(({ staged }) => ({ path: dirname(staged) }));
    return room.reserves([...(await metadata.vbds.list()), ...folders]);
  }

  #note(run: Run, pending: PendingRestore): Promise<void> {
    run.pending = pending;
    return this.#pending.note(pending);
  }

  async #settle(run: Run): Promise<string[]> {
    const { pending } = run;
    run.pending = undefined;
    return pending === undefined ? [] : this.#pending.settle(pending);
  }

  /** Turns errors without a remedy of their own into RESTORE_FAILED. */
  async #step<T>(id: string, work: (run: Run) => Promise<T>): Promise<T> {
    const run = this.#runs.get(id);
    if (run === undefined) throw new NodeError("RESTORE_FAILED", { reason: "it was interrupted" });
    try {
      return await run.queue.run(async () => {
        run.stop.signal.throwIfAborted();
        return work(run);
      });
    } catch (error) {
      if (error instanceof NodeError || error instanceof HypervisorError) throw error;
      const reason = messageOf(run.stop.signal.aborted ? run.stop.signal.reason : error);
      throw new NodeError("RESTORE_FAILED", { reason }, { cause: error });
    }
  }
}
