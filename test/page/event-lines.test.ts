import { expect, test } from "vitest";
import type { Happening } from "../../node/contract/schemas/records.ts";
import { drainsAsOne, outcomes } from "../../node/page/event-lines.ts";

let number = 100;

/**
 * Makes the event that a migration of `domain` has ended. Events are listed from the newest to the oldest, so each
 * call uses a lower number.
 */
function moved(domain: string, minute: number, more: Partial<Happening> = {}): Happening {
  return {
    number: number--,
    at: `2026-01-02T02:${String(minute).padStart(2, "0")}:00Z`,
    isWrong: false,
    kind: "migration",
    domain,
    domainId: `id-${domain}`,
    migration: `m-${domain}`,
    from: "osl",
    host: "ams",
    says: `The migration of ${domain} took 1 s`,
    ...more,
  };
}

test("the moves of a drain are shown as one line, and other events stay as they are", () => {
  const names = ["f", "e", "d", "c", "b", "a"];
  const drain = names.map((name, index) => moved(name, 20 - index));
  const [later, other] = [moved("x", 50), moved("y", 1, { from: "ber" })];
  const lines = drainsAsOne([later, ...drain, other]);
  expect(lines.map(({ says }) => says)).toEqual([
    later.says,
    "6 VMs moved away from osl: a, b, c, d and 2 more",
    other.says,
  ]);
  expect(lines[1]).toMatchObject({ number: drain[0]!.number, host: "osl" });
  expect(drainsAsOne(drain.slice(0, 2))).toHaveLength(2);
  const failed = moved("g", 19, { isWrong: true, says: "The migration of g failed" });
  expect(drainsAsOne([drain[0]!, failed, drain[1]!])).toHaveLength(3);
});

test("for a completed migration, only its end is shown, without its beginning and the domain's arrival", () => {
  const end = moved("a", 9);
  const arrived = moved("a", 8, { kind: "domain", says: "a moved from osl to ams" });
  const { migration: _, ...domain } = arrived;
  const begin = moved("a", 7, { host: "osl" });
  expect(outcomes([end, domain, begin])).toEqual([end]);
});
