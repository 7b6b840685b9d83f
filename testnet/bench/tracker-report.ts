/** The table with the results of [tracker-turns.ts](tracker-turns.ts). */

import type { Column } from "../../node/cli/output.ts";
import { type Interval, median, medianInterval } from "../harness/figures/statistics.ts";
import type { Turn, Turns } from "./tracker-turns.ts";

/**
 * `ratio`: the median over all rounds of the speed with the tracker ÷ the speed without it, so that slow changes of
 * the machine do not matter. `interval`: the range in which the true ratio lies with 95 % certainty.
 */
export type Row = Turns["counted"] & {
  job: string;
  off: number;
  on: number;
  switches: { off: number; on: number };
  ratio: number;
  interval: Interval;
};

export const COLUMNS: readonly Column<Row>[] = [
  { title: "JOB", cell: ({ job }) => job },
  { title: "OFF, IOPS", align: "right", cell: ({ off }) => off.toFixed(0) },
  { title: "ON, IOPS", align: "right", cell: ({ on }) => on.toFixed(0) },
  { title: "ON/OFF", align: "right", cell: ({ ratio }) => ratio.toFixed(4) },
  {
    title: "95 %",
    align: "right",
    cell: ({ interval: { low, high } }) => `${low.toFixed(4)}..${high.toFixed(4)}`,
  },
  {
    title: "SWITCHES/REQUEST",
    align: "right",
    cell: ({ switches: { off, on } }) => `${off.toFixed(2)}, ${on.toFixed(2)}`,
  },
  { title: "RUNS/REQUEST", align: "right", cell: ({ runsPerRequest }) => runsPerRequest.toFixed(2) },
  { title: "NS/RUN", align: "right", cell: ({ nsPerRun }) => nsPerRun.toFixed(0) },
  { title: "OF THE TIME", align: "right", cell: ({ share }) => `${(100 * share).toFixed(2)} %` },
];

export function rowOf(job: string, { rounds, counted }: Turns): Row {
  const ratios = rounds.map(({ off, on }) => (on[0].iops + on[1].iops) / (off[0].iops + off[1].iops));
  const [off, on] = [rounds.flatMap((round) => round.off), rounds.flatMap((round) => round.on)];
  const iops = (turns: readonly Turn[]): number => median(turns.map((turn) => turn.iops));
  const switches = (turns: readonly Turn[]): number => median(turns.map((turn) => turn.switches));
  return {
    job,
    off: iops(off),
    on: iops(on),
    switches: { off: switches(off), on: switches(on) },
    ratio: median(ratios),
    interval: medianInterval(ratios),
    ...counted,
  };
}
