import { expect, test } from "vitest";
import { FirstAnswers } from "../../../../node/control/placement/first-answers.ts";
import { until } from "../../../../testnet/harness/waiting.ts";

/** Long enough that only an answer can end the wait. */
const NEVER_MS = 1e9;

test("the first start of a domain waits until two members have answered, and asks the silent ones again", async () => {
  const asked: string[] = [];
  const parts = { members: () => ["B", "C", "D"], ask: (host: string) => void asked.push(host) };
  const answers = new FirstAnswers(parts, { withinMs: NEVER_MS, againMs: 1 });
  let isOver = false;
  const wait = answers.wait().then(() => (isOver = true));
  answers.answered("B");
  await until("C is asked again", async () => asked.filter((host) => host === "C").length > 2 || undefined);
  expect(asked.filter((host) => host === "B")).toEqual(["B"]);
  expect(isOver).toBe(false);
  answers.answered("D");
  await wait;
  const count = asked.length;
  await answers.wait();
  expect(asked).toHaveLength(count);
});

test("answers of two members are enough, also if eight others are off", async () => {
  const off = Array.from({ length: 8 }, (_, index) => `off-${index}`);
  const alive: string[] = [];
  const members = (): string[] => [...new Set([...alive, ...off, "B", "C"])];
  const ask = (host: string): void => void (off.includes(host) || answers.answered(host));
  const answers: FirstAnswers = new FirstAnswers({ members, ask }, { withinMs: NEVER_MS, againMs: 1 });
  const wait = answers.wait();
  alive.push("B", "C");
  await wait;
});

test("a host without other members starts its domains at once, and one whose members are silent after a while", async () => {
  const alone = { members: () => [], ask: () => expect.unreachable() };
  await new FirstAnswers(alone, { withinMs: NEVER_MS, againMs: 1 }).wait();
  const silent = { members: () => ["B"], ask: () => {} };
  await new FirstAnswers(silent, { withinMs: 1, againMs: NEVER_MS }).wait();
});
