/**
 * Passes a VM's replication schedules to the destination, and what the other replicas lack. Uses the recovery point that
 * is at the destination (POINTS.md §22.4, §22.6, §22.11).
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { LACKS_MAX } from "../../../../protocol/limits.ts";
import type { Lack, Point, PointsLost, SourceMessage } from "../../../../protocol/messages.ts";
import { nameOfPoint } from "../../../../protocol/points/messages.ts";
import type { ScheduleChange, Terms } from "../../../../protocol/points/moved-schedules.ts";
import type { SourceContext } from "../../../../protocol/source.ts";
import type { HopReport } from "../../../contract/api.ts";
import { addTo } from "../../snapshot/write-tracking.ts";

export type ReplicationAccess = {
  /** True if the operator allows the destination to delete its older recovery points. */
  mayDropPoints: boolean;
  terms(): Promise<Terms & { isExported: boolean }>;
  changes(): Promise<ScheduleChange[]>;
  /** The blocks that were written since this point of the destination; undefined if that is not known. */
  since(point: Point, written: readonly BlockBitmap[]): Promise<readonly BlockBitmap[] | undefined>;
  lacks(written: readonly BlockBitmap[]): Promise<Lack[]>;
};

type Peer = { send(message: SourceMessage): void };

export class TravellingReplication {
  #changes: readonly ScheduleChange[] = [];
  #pointsLost: PointsLost | undefined;
  /** What the other replicas lack, up to the last round of the guest's writes. */
  #lacks: readonly Lack[] = [];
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

  pointsLost({ points, reason }: PointsLost): void {
    this.#pointsLost = { points, reason };
  }

  accepted(): void {
    this.#accepted = this.#named;
  }

  /**
   * Sends the schedules. Call this after each `accept`, and when the memory is about to be sent: they may have changed.
   */
  async tell(peer: Peer): Promise<void> {
    if (this.#access === undefined) return;
    const { schedules, choices, isExported } = await this.#access.terms();
    const { domain, generation } = this.#context;
    peer.send({ type: "schedules", domain: domain.id, generation, schedules });
    if (isExported) peer.send({ type: "exported" });
    if (schedules.length === 0) return;
    peer.send({ type: "choices", choices });
    this.#changes = await this.#access.changes();
  }

  /** Lists what the other replicas lack. Call this between two rounds, once the guest is on our export. */
  async listLacks(written: readonly BlockBitmap[]): Promise<void> {
    const lacks = (await this.#access?.lacks(written)) ?? [];
    this.#lacks = lacks.filter(({ host }) => host !== this.#context.destination).slice(0, LACKS_MAX);
  }

  /** Takes the blocks with which the rounds begin. Returns the blocks written since the destination's point, per disk. */
  async tracks(written: readonly BlockBitmap[]): Promise<{ name: string; since: BlockBitmap }[] | undefined> {
    const point = this.#accepted;
    return (
      point &&
      (await this.#access?.since(point, written))?.map((since) => ({ name: nameOfPoint(point), since }))
    );
  }

  /** Call this with each round of the guest's writes, also with the last one. */
  dirtied(round: readonly BlockBitmap[]): void {
    for (const { blocks } of this.#lacks) addTo(blocks, round);
  }

  /** Call this when the destination has all blocks. A source that was restarted since the handover has nothing to tell. */
  synchronised(peer: Peer): void {
    if (this.#lacks.length > 0) peer.send({ type: "lacks", lacks: this.#lacks });
  }

  report(): Pick<HopReport, "replicationChanges" | "pointsLost"> {
    return {
      ...(this.#changes.length > 0 && { replicationChanges: this.#changes }),
      ...(this.#pointsLost && { pointsLost: this.#pointsLost }),
    };
  }
}
