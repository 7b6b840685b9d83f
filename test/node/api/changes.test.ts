import { expect, onTestFinished, test } from "vitest";
import { Changes } from "../../../node/api/events/changes.ts";

function follow(hosts: readonly string[], there: () => Changes) {
  const [here, following] = [new Changes(), new AbortController()];
  onTestFinished(() => following.abort());
  const heard: (string | undefined)[] = [];
  const asked: string[] = [];
  here.onChange((host) => heard.push(host));
  const ask = async (host: string, after: string | undefined): Promise<string> => {
    asked.push(host);
    if (host === "old") throw new Error("this version has no such method");
    return there().next(after);
  };
  here.followOthers({ others: () => hosts, ask }, following.signal);
  return { here, heard, asked };
}

test("a host hears of another's changes through one open request, and does not pass them on", async () => {
  const beta = new Changes();
  const { here, heard, asked } = follow(["beta", "old"], () => beta);
  const mark = await here.next(undefined);
  await expect.poll(() => asked.filter((host) => host === "beta")).toHaveLength(2);
  expect(heard).toEqual(["beta"]);
  for (let change = 0; change < 100; change++) beta.note();
  await expect.poll(() => asked.filter((host) => host === "beta")).toHaveLength(3);
  expect(heard).toEqual(["beta", "beta"]);
  expect(await here.next(undefined)).toBe(mark);
});

test("a restarted daemon counts as changed, and a large cluster is not followed", async () => {
  const mark = await new Changes().next(undefined);
  expect(await new Changes().next(mark)).not.toBe(mark);
  const hosts = Array.from({ length: 17 }, (_, index) => `host-${index}`);
  expect(follow(hosts, () => new Changes()).asked).toEqual([]);
});
