/**
 * A program for the tests: reaches the fault point `source-frozen` four times, and prints a number before each.
 * Usage: fault-points.child.ts [id of a process to kill as well]
 */
import { writeSync } from "node:fs";
import { FaultPoints } from "../../../node/errors/fault-points.ts";

const pids = process.argv.slice(2).map(Number);
const faults = FaultPoints.fromEnvironment(process.env, { enabled: true, pidsToKill: () => pids });
for (let n = 1; n <= 4; n++) {
  writeSync(1, `${n}\n`);
  await faults.point("source-frozen");
}
writeSync(1, "end\n");
