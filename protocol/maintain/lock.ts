/**
 * Decides whether a host may go on, after it has asked every member. A host stores its lock before it asks, and each
 * member answers with its own stored record. So of two rivals, at least one sees the other.
 */

import { toType } from "../command-text.ts";
import type { Objection, Order } from "./records.ts";
import { holdsLock, type Records } from "./runs.ts";

/** `silent` includes a member that could not store the record. */
export type Answer = { kind: "answered"; objections: readonly Objection[] } | { kind: "silent" };

export type Poll = {
  self: string;
  order: Pick<Order, "without" | "accepted">;
  /** The records after all answers were stored. */
  records: Records;
  answers: ReadonlyMap<string, Answer>;
  nameOf(host: string): string;
};

/** Returns the reasons why the host may not go on. */
export function obstaclesIn({ self, order, records, answers, nameOf }: Poll): Objection[] {
  const all = [...records.values()].flatMap(({ host, turn }): readonly Objection[] => {
    const answer = answers.get(host) ?? { kind: "silent" };
    const name = nameOf(host);
    if (answer.kind !== "answered" && order.without.includes(host)) return [];
    if (answer.kind === "silent") {
      const remedy = `bring ${name} up, or go on without it: ${toType`sojourn maintain --resume --without ${name}`}`;
      return [{ verdict: "wait", says: `${name} does not answer`, remedy }];
    }
    if (host !== self && holdsLock(turn)) return [{ verdict: "wait", says: `${name} is being serviced` }];
    return answer.objections;
  });
  return unaccepted(order, all);
}

export function unaccepted(
  { accepted }: Pick<Order, "accepted">,
  objections: readonly Objection[],
): Objection[] {
  return objections.filter(({ risk }) => risk === undefined || !accepted.includes(risk));
}
