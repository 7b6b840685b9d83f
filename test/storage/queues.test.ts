import { expect, test } from "vitest";
import { KeyedLock } from "../../storage/queues.ts";

test("a keyed lock runs work of one key in order, also after a failure, and lets other keys pass", async () => {
  const lock = new KeyedLock();
  const first = Promise.withResolvers<void>();
  const order: string[] = [];
  const failing = lock.run("web", () => first.promise);
  const second = lock.run("web", async () => void order.push("web"));
  await lock.run("db", async () => void order.push("db"));
  expect(order).toEqual(["db"]);
  first.reject(new Error("failed"));
  await expect(failing).rejects.toThrow("failed");
  await second;
  expect(order).toEqual(["db", "web"]);
});
