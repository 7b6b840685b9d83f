/** The ways in which a cluster can be split: which hosts stay connected, and between which hosts packets are lost. */

import type { Cut } from "./namespaces.ts";

export type Partition = {
  /**
   * Groups of hosts. Hosts in the same group can reach each other. Between two groups, packets get lost in at least
   * one direction.
   */
  groups: readonly (readonly string[])[];
  cuts: readonly Cut[];
};

export const SHAPES = {
  halves: "two halves that hear nothing of each other",
  "three-way": "three parts, likewise",
  "one-way": "two halves: what the first sends to the second is lost, what it hears of it is not",
} as const;
export type Shape = keyof typeof SHAPES;

export function partitionOf(names: readonly string[], shape: Shape): Partition {
  const count = shape === "three-way" ? 3 : 2;
  const size = Math.ceil(names.length / count);
  const groups = Array.from({ length: count }, (_, index) => names.slice(index * size, (index + 1) * size));
  const cuts = groups.flatMap((group, index) =>
    groups.flatMap((other, otherIndex) => {
      const isCut = shape === "one-way" ? index === 0 && otherIndex === 1 : index !== otherIndex;
      return isCut ? group.flatMap((from) => other.map((to) => ({ from, to }))) : [];
    }),
  );
  return { groups, cuts };
}
