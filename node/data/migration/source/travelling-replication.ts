/**
 * Passes a VM's replication schedules to the destination, and uses the recovery point that is there (POINTS.md §22.4,
 * §22.6).
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { Point, Schedule, SourceMessage } from "../../../../protocol/messages.ts";
import { nameOfPoint } from "../../../../protocol/points/messages.ts";
import type { SourceContext } from "../../../../protocol/source.ts";

export type ReplicationAccess = {
  /** True if the operator allows the destination to delete its older recovery points. */
  mayDropPoints: boolean;
  schedules(): Promise<Schedule[]>;
  /** The blocks that were written since this point of the destination; undefined if that is not known. */
  since(point: Point): Promise<readonly BlockBitmap[] | undefined>;
};

type Peer = { send(message: SourceMessage): void };

export class TravellingReplication {
  /** True if the VM is replicated, but the destination's version cannot continue the replication. */
  isLost = false;
  readonly #context: SourceContext;
  readonly #access: ReplicationAccess | undefined;
  /**
   * `#named`: the point that the destination reported in this session. `#accepted`: that point at the last `accept`.
   */
  #named: Point | undefined;
  #accepted: Point | undefined;

  constructor(context: SourceContext, access: ReplicationAccess | undefined) {
    this.#context = context;
    this.#access = access;
  }

  /** Call this before each `begin` is sent. */
  begins(peer: Peer | undefined): void {
    this.#named = undefined;
    if (this.#access?.mayDropPoints) peer?.send({ type: "drop-points" });
  }

  named({ generation, number, atMs }: Point): void {
    this.#named = { generation, number, atMs };
  }

  accepted(): void {
    this.#accepted = this.#named;
  }

  /**
   * Sends the schedules. Call this after each `accept`, and when the memory is about to be sent: they may have changed.
   */
  async tell(peer: Peer, { isUnderstood }: { isUnderstood: boolean }): Promise<void> {
    const schedules = await this.#access?.schedules();
    if (schedules === undefined) return;
    const { domain, generation } = this.#context;
    this.isLost = !isUnderstood && schedules.some(({ everyMs }) => everyMs !== undefined);
    if (isUnderstood) peer.send({ type: "schedules", domain: domain.id, generation, schedules });
  }

  /** Per disk: the blocks written since the destination's point. Call this after the tracking of writes has started. */
  async sincePoint(): Promise<{ name: string; since: BlockBitmap }[] | undefined> {
    const point = this.#accepted;
    return point && (await this.#access?.since(point))?.map((since) => ({ name: nameOfPoint(point), since }));
  }
}
