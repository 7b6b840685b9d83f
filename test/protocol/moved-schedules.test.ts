/** Tests which hosts a VM is replicated to while it travels. Each host is a letter, and each schedule has its own interval. */

import { expect, test } from "vitest";
import { type Terms, termsAfter } from "../../protocol/points/moved-schedules.ts";

function chosen(hosts: string): Terms {
  return { schedules: [...hosts].map((host, index) => ({ host, everyMs: index + 1 })), choices: [] };
}

function travel(terms: Terms, way: string, gone: string[] = []): Terms {
  return [...way.slice(1)].reduce(
    (now, to, index) => termsAfter(now, { from: way[index]!, to, gone }),
    terms,
  );
}

function hostsOf({ schedules }: Terms): string {
  const active = schedules.filter(({ everyMs }) => everyMs !== undefined);
  return active
    .toSorted((a, b) => a.everyMs! - b.everyMs!)
    .map(({ host }) => host)
    .join("");
}

test.each(["b", "bc", "bcd", "bcde"])(
  "on every way, a VM keeps each schedule, and at home they are on %s",
  (hosts) => {
    const goOn = (terms: Terms, way: string): void => {
      const here = way.at(-1)!;
      const all = [here, ...terms.schedules.map(({ host }) => host)];
      expect([new Set(all).size, hostsOf(terms).length], way).toEqual([all.length, hosts.length]);
      if (here === "a") expect(hostsOf(terms), way).toBe(hosts);
      if (way.length < 7)
        for (const to of "abcde".replace(here, "")) goOn(travel(terms, here + to), way + to);
    };
    goOn(chosen(hosts), "a");
  },
);

test("a schedule stays away from a chosen host that the VM has just left, or that is gone", () => {
  expect(hostsOf(travel(chosen("b"), "abc"))).toBe("a");
  expect(hostsOf(travel(chosen("b"), "abca", ["b"]))).toBe("c");
});

test("a schedule that the operator has set on the way is not overwritten", () => {
  const away = travel(chosen("b"), "abc");
  expect(hostsOf(travel({ ...away, schedules: [...away.schedules, { host: "b", everyMs: 2 }] }, "ca"))).toBe(
    "cb",
  );
});

test("a stand-in keeps its point, as an ended replication", () => {
  const point = { generation: 3, number: 1, atMs: 1 };
  const away = { ...travel(chosen("b"), "adb"), schedules: [{ host: "d", everyMs: 1, point }] };
  expect(travel(away, "ba").schedules).toEqual([
    { host: "b", everyMs: 1 },
    { host: "d", point },
  ]);
});
