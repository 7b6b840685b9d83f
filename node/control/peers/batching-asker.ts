/** Asks one host about many VMs: the requests that are made in one turn of the event loop travel in one message. */

import { Semaphore, SerialQueue } from "../../../storage/queues.ts";
import { BATCH_MAX, BatchAnswers, HostAsker } from "./host-requests.ts";
import { HostRefusal } from "./request.ts";
import type { Question } from "./request-table.ts";

type Waiting = PromiseWithResolvers<unknown> & { question: Question };

const BATCH_BYTES_MAX = 512 << 10;
const ANSWER_MS = 30_000;
/** More time for each request of a batch: the host may have to try a VM's settings with its hypervisor. */
const REQUEST_MS = 500;
const SINGLES_AT_ONCE = 8;

export class BatchingAsker extends HostAsker {
  readonly #waiting: Waiting[] = [];
  readonly #batches = new SerialQueue();
  readonly #singles = new Semaphore(SINGLES_AT_ONCE);
  /** Why the host did not answer. Later requests fail at once, or each would wait for its own timeout. */
  #silence: unknown;

  protected override request(question: Question): Promise<unknown> {
    const waiting = { ...Promise.withResolvers<unknown>(), question };
    if (this.#waiting.push(waiting) === 1) setImmediate(() => this.#flush());
    return waiting.promise;
  }

  #flush(): void {
    while (this.#waiting.length > 0) {
      let bytes = 0;
      const fitting = this.#waiting.slice(0, BATCH_MAX).filter(({ question }) => {
        bytes += Buffer.byteLength(JSON.stringify(question));
        return bytes <= BATCH_BYTES_MAX;
      });
      const batch = this.#waiting.splice(0, Math.max(1, fitting.length));
      this.#batches
        .run(() => this.#sendBatch(batch))
        .catch((error: unknown) => {
          for (const { reject } of batch) reject(error);
        });
    }
  }

  async #sendBatch(batch: readonly Waiting[]): Promise<void> {
    const questions = batch.map(({ question }) => question);
    const timeoutMs = ANSWER_MS + questions.length * REQUEST_MS;
    const asked = { ask: "batch", questions };
    const answers = BatchAnswers.parse(await this.#send(asked, timeoutMs));
    for (const [index, { question, resolve, reject }] of batch.entries()) {
      const said = answers[index];
      // A host leaves out the last answers if they do not fit into its message.
      if (said === undefined) resolve(this.#singles.run(() => this.#send(question, ANSWER_MS)));
      else if ("error" in said) reject(new HostRefusal(said.error));
      else resolve(said.answer);
    }
  }

  async #send(question: Question, timeoutMs: number): Promise<unknown> {
    if (this.#silence !== undefined) throw this.#silence;
    try {
      return await super.request(question, AbortSignal.timeout(timeoutMs));
    } catch (error) {
      if (!(error instanceof HostRefusal)) this.#silence = error;
      throw error;
    }
  }
}
