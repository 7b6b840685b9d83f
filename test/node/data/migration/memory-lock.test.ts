import { expect, test } from "vitest";
import { MemoryLock } from "../../../../node/data/migration/memory-lock.ts";

test("memory copies take turns in their order, and one that gives up while it waits delays no other", async () => {
  const lock = new MemoryLock<object>();
  const [a, b, c] = [{}, {}, {}];
  const went: string[] = [];
  const take = (name: string, holder: object): Promise<number> =>
    lock.take(holder).then(() => went.push(name));
  const all = [take("a", a), take("b", b), take("c", c)];
  await all[0];
  await lock.take(a);
  expect(went).toEqual(["a"]);
  lock.leave(b);
  await all[1];
  expect(went).toEqual(["a", "b"]);
  lock.leave(b);
  lock.leave(a);
  await all[2];
  expect(went).toEqual(["a", "b", "c"]);
  lock.leave(c);
  await lock.take(b);
});
