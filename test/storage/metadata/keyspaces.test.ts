import { expect, test } from "vitest";
import { KEYSPACES, keyOf, partsOf, prefixOf, readableKey } from "../../../storage/metadata/keyspaces.ts";

test("the numbers of the keyspaces have not changed, so that stored data can still be read", () => {
  // These numbers are a part of every stored key. If one changes, no existing data folder can be read any more. Only
  // add numbers; never change or reuse one.
  expect(KEYSPACES).toEqual({
    meta: "00",
    domain: "01",
    vbd: "02",
    generation: "03",
    bitmap: "04",
    replica: "05",
    placement: "06",
    history: "07",
    journal: "08",
    custody: "09",
    waiting: "10",
    forecast: "11",
    failure: "12",
    protection: "13",
    point: "14",
    keptPoints: "15",
    sums: "22",
    trial: "16",
    exported: "17",
    guard: "18",
    invitation: "19",
    labels: "30",
    terms: "21",
  });
});

test("different lists of key parts always give different keys", () => {
  const parts = [
    ["a", "b"],
    ["a/b"],
    ["a%2Fb"],
    ["a", "b", ""],
    ["", "a", "b"],
    ["é"],
    ["\u0000"],
    ["\uffff"],
  ];
  const keys = parts.map((list) => keyOf("vbd", ...list));
  expect(new Set(keys).size).toBe(parts.length);
  expect(keys.map(partsOf)).toEqual(parts);
});

test("keys with numbers sort in the order of the numbers", () => {
  const numbers = [0, 9, 10, 99, 1000, 2 ** 40, Number.MAX_SAFE_INTEGER];
  const keys = numbers.map((number) => keyOf("generation", "d", number));
  expect(keys.toSorted()).toEqual(keys);
});

test("the key prefix of a domain matches no key of another domain", () => {
  const prefix = prefixOf("vbd", "d");
  expect(keyOf("vbd", "d", "root").startsWith(prefix)).toBe(true);
  for (const other of ["d2", "d/", "d/x", "d-", "dé", "d%"]) {
    expect(keyOf("vbd", other, "root").startsWith(prefix)).toBe(false);
  }
});

test("a readable key has the name of its keyspace and numbers without padding", () => {
  expect(readableKey(keyOf("bitmap", "d", 0, 12, 3))).toBe("bitmap/d/0/12/3");
  expect(readableKey(keyOf("domain", "3f2a"))).toBe("domain/3f2a");
  expect(readableKey("77/x")).toBe("unknown keyspace 77/x");
});
