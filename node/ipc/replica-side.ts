/** The data process's methods for the places of a VM's replicas. They are served with those for replication. */

import type { Choice } from "../../protocol/messages.ts";
import type { DataSide, ReplicationSide } from "./data-side.ts";

export type ReplicaSide = ReplicationSide & {
  /** Asks a host for its point of the VM, and forgets the point if it is gone. Never rejects. */
  confirmPoint(id: string, host: string): Promise<void>;
  /** Returns the host whose schedule a migration to `to` would move to this host. */
  scheduleComingHere(id: string, to: string): Promise<string | undefined>;
  /** Sets the host to which a schedule goes when the VM moves to `choice.home`. */
  choose(id: string, choice: Choice): Promise<void>;
};

export function replicaSideOf({ replication }: DataSide): ReplicaSide {
  return replication as ReplicaSide;
}
