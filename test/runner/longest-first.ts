/** Starts the long test files first, so that no worker is left alone with one at the end. */

import { matchesGlob, relative } from "node:path";
import { BaseSequencer, type TestSpecification } from "vitest/node";

/** A fresh clone has no times of an earlier run, and a file's size says little about its time. */
const FIRST = [
  "test/{e2e/{maintain,released,released-data,restart,failover-leases,qemu-conditions,libvirt*},node/hypervisors/libvirt/contract}.test.ts",
  "test/{e2e,testnet,page,interop,simulation/points}/**",
];

export class LongestFirst extends BaseSequencer {
  override async sort(files: TestSpecification[]): Promise<TestSpecification[]> {
    const rankOf = ({ moduleId }: TestSpecification): number => {
      const path = relative(this.ctx.config.root, moduleId);
      const rank = FIRST.findIndex((pattern) => matchesGlob(path, pattern));
      return rank === -1 ? FIRST.length : rank;
    };
    return (await super.sort(files)).sort((one, other) => rankOf(one) - rankOf(other));
  }
}
