/** The step `follow remedies`: the operator types only printed `sojourn` commands. Saving a VM must need no `virsh`. */

import type { Output } from "../../../harness/terminal.ts";
import { followRemedies, isReading } from "../follower.ts";
import type { Step } from "../steps.ts";
import { NIGHTLY } from "./actions/backups.ts";
import { checkPoints } from "./checks.ts";
import { NAME } from "./model.ts";
import type { Operator } from "./operator.ts";

/** Resolves when the VM runs, is replicated and is backed up. `follow` carries out a command that changes something. */
export async function findWayOut(operator: Operator, follow: (step: Step) => Promise<Output>): Promise<void> {
  const { site, model } = operator;
  const sinceMs = Date.now();
  await followRemedies({
    name: NAME,
    hosts: model.up,
    backupFolder: NIGHTLY,
    type: (step) => (isReading(step) ? operator.type(step) : follow(step)),
    runsOn: () => site.hostsWithGuest()[0],
    async isReplicated() {
      // Ask the hosts with the replicas, and not the VM's own one.
      const points = await Promise.all(model.receivers.map((host) => operator.pointOn(host)));
      return (
        points.length > 0 && points.every((point) => point !== undefined && Date.parse(point.at) >= sinceMs)
      );
    },
  });
  await checkPoints(operator);
}
