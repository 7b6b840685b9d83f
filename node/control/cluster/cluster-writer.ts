/** Writes this host's cluster files. Retries failed writes of changes that have already taken effect. */

import { messageOf } from "../../../protocol/errors.ts";
import type { MemberList } from "../../../protocol/members/member-list.ts";
import type { OperatorList } from "../../../protocol/members/operator.ts";
import type { SerialQueue } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import type { SecretSet } from "../../transport/cluster-secrets.ts";
import type { ClusterChange } from "./cluster-change.ts";
import { writeClusterFile } from "./cluster-file.ts";
import type { ClusterNotes } from "./cluster-notes.ts";
import type { Invitation } from "./invitations.ts";
import { writeOperator } from "./operator-file.ts";

export type ClusterState = {
  list: MemberList;
  secrets: SecretSet;
  invitations: readonly Invitation[];
  /** The statements signed with the operator's key; undefined if the cluster has no such key. */
  operator: OperatorList | undefined;
};

type WriterDeps = { file: string; clock: Clock; log: Log; notes: ClusterNotes; queue: SerialQueue };
type Change = Pick<ClusterChange, "operator">;

const RETRY_MS = 1000;

/** Call `write` and `writeOrRetry` only from a task of the queue `queue`. */
export class ClusterWriter {
  readonly #deps: WriterDeps;
  /** The state that has taken effect but could not be written yet; undefined if the files are up to date. */
  #unwritten: { state: ClusterState; operator: boolean } | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isClosed = false;

  constructor(deps: WriterDeps) {
    this.#deps = deps;
  }

  /** The state is safely on the disk when this resolves. */
  async write(state: ClusterState, change: Change): Promise<void> {
    const { file, clock, log, notes } = this.#deps;
    const { list, secrets, invitations, operator } = state;
    const now = clock.wallMs();
    for (const host of list.members().keys()) notes.heard(host, now);
    await notes.write(invitations);
    if ((change.operator || this.#unwritten?.operator) && operator !== undefined)
      await writeOperator(file, operator);
    await writeClusterFile(file, {
      genesis: list.genesis,
      statements: list.statements(),
      secrets: [...secrets.all()],
      invitations: [...invitations],
    });
    if (this.#unwritten !== undefined) log.info("the cluster's file is up to date again", { file });
    this.#unwritten = undefined;
  }

  /**
   * Like `write`, but returns STORAGE_FAILED instead of throwing, and retries in the background until a write succeeds.
   */
  async writeOrRetry(state: ClusterState, change: Change): Promise<NodeError | undefined> {
    const { file, log } = this.#deps;
    try {
      await this.write(state, change);
      return undefined;
    } catch (cause) {
      const reason = `the change has taken effect, but is not stored in ${file} yet: ${messageOf(cause)}`;
      if (this.#unwritten === undefined)
        log.error("the cluster's member list could not be saved", { reason });
      this.#unwritten = { state, operator: change.operator === true || this.#unwritten?.operator === true };
      clearTimeout(this.#timer);
      if (!this.#isClosed) this.#timer = setTimeout(() => void this.#retry(), RETRY_MS).unref();
      const remedy =
        "make room on that disk before you stop the daemon, which then stores the change by itself";
      return new NodeError("STORAGE_FAILED", { reason, remedy }, { cause });
    }
  }

  /** Waits for all changes so far, and tries a failed write for the last time. */
  close(): Promise<void> {
    this.#isClosed = true;
    clearTimeout(this.#timer);
    return this.#retry();
  }

  #retry(): Promise<void> {
    return this.#deps.queue.run(async () => {
      if (this.#unwritten !== undefined) await this.writeOrRetry(this.#unwritten.state, {});
    });
  }
}
