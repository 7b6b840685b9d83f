/**
 * QEMU can crash if it lists its block nodes just when a block job ends, because the job deletes its filter node meanwhile.
 * `virsh blockpull` starts such a job, for example. `QmpClient` sends each such query through here.
 */

import { setTimeout as pause } from "node:timers/promises";
import { SerialQueue } from "../../../storage/queues.ts";
import { busyWith, isBlockJob, type Qmp } from "./block-jobs.ts";
import type { JobInfo, QmpCommandName } from "./commands.ts";
import { ignoreRefusal } from "./errors.ts";

export const NODE_QUERIES: readonly QmpCommandName[] = ["query-named-block-nodes", "query-block"];
/** Our nodes for a disk, and our locks. */
const OUR_NODE = /^(vbd\d+|sojourn-lock-)/;
/** In these states a job deletes no node. */
const AT_REST = ["paused", "standby", "concluded"];
const POLL_MS = 2;
/** The wait is limited, because the job may itself be waiting for our exports. */
const PAUSE_WAIT_MS_MAX = 1_000;

export class JobBarrier {
  readonly #qmp: Qmp;
  /** The ids of our jobs that only reserve these ids. */
  readonly #reserved = new Set<string>();
  /** Counts the events of all other jobs. */
  #events = 0;
  /** That count when QEMU last had no job. */
  #idleAt: number | undefined;
  readonly #queue = new SerialQueue();
  #asking: Promise<JobInfo[]> | undefined;

  constructor(qmp: Qmp) {
    this.#qmp = qmp;
  }

  /** True if QEMU is known to run no block job. */
  get isIdle(): boolean {
    return this.#idleAt === this.#events;
  }

  /** Runs `create`, which starts a job of our own. Its events then cost no query. */
  async reserve<T>(id: string, create: () => Promise<T>): Promise<T> {
    this.#reserved.add(id);
    try {
      return await create();
    } catch (error) {
      // Another program has a job with this id.
      this.#reserved.delete(id);
      this.#events++;
      throw error;
    }
  }

  hear({ event, data }: { event: string; data: Readonly<Record<string, unknown>> }): void {
    if (event !== "JOB_STATUS_CHANGE") return;
    const id = String(data.id);
    if (!this.#reserved.has(id)) this.#events++;
    else if (data.status === "null") this.#reserved.delete(id);
  }

  /**
   * Calls `query` unless a job may end meanwhile; otherwise throws VBD_BUSY. If a guest may depend on our nodes, pauses the
   * job for the query instead.
   */
  async run<T>(query: () => Promise<T>): Promise<T> {
    this.#asking ??= this.#jobs().finally(() => {
      this.#asking = undefined;
    });
    const jobs = await this.#asking;
    if (jobs[0] === undefined) return query();
    // Our own job copies nothing, and ends at once.
    if (jobs.every(({ id }) => id.startsWith("sojourn"))) return pause(POLL_MS).then(() => this.run(query));
    if (!(await this.#hasOurNodes())) throw await busyWith(this.#qmp, jobs[0]);
    return this.#whilePaused(jobs, query);
  }

  async #jobs(): Promise<JobInfo[]> {
    const events = this.#events;
    const all = await this.#qmp.execute("query-jobs");
    // QEMU survives the end of a backup, and recovery points go on beside one.
    const jobs = all.filter((job) => isBlockJob(job) && job.type !== "backup" && job.status !== "concluded");
    if (jobs.length === 0) this.#idleAt = events;
    return jobs;
  }

  /** This query is safe, because QEMU answers it without any I/O. */
  async #hasOurNodes(): Promise<boolean> {
    const { nodes } = await this.#qmp.execute("x-debug-query-block-graph");
    return nodes.some(({ name }) => OUR_NODE.test(name));
  }

  #whilePaused<T>(jobs: readonly JobInfo[], query: () => Promise<T>): Promise<T> {
    return this.#queue.run(async () => {
      const paused: string[] = [];
      try {
        // QEMU refuses if the job is paused already, or is ending.
        for (const { id } of jobs)
          await this.#qmp.execute("job-pause", { id }).then(() => paused.push(id), ignoreRefusal);
        const endMs = performance.now() + PAUSE_WAIT_MS_MAX;
        while (
          performance.now() < endMs &&
          (await this.#jobs()).some(({ status }) => !AT_REST.includes(status))
        )
          await pause(POLL_MS);
        return await query();
      } finally {
        for (const id of paused) await this.#qmp.execute("job-resume", { id }).catch(ignoreRefusal);
      }
    });
  }
}
