import { expect, test } from "vitest";
import { formerNameOf, withFirstNames } from "../../protocol/renamed-disks.ts";
import { unsavedDisks, withUnsavedDisks } from "../../protocol/unsaved-disks.ts";

type Vm = { config: string; vbds: { name: string }[] };

const plain = (...names: string[]): Vm => ({
  config: JSON.stringify({ xml: "<domain/>" }),
  vbds: names.map((name) => ({ name })),
});

/** `renamed`: former names, by the present ones. */
function changed(before: Vm, names: string[], renamed: Record<string, string> = {}): Vm {
  const now = plain(...names);
  return { ...now, config: withFirstNames(now, before, new Map(Object.entries(renamed))) };
}

const formerNames = (before: Vm, now: Vm): unknown[] =>
  now.vbds.map(({ name }) => formerNameOf(before, now, name));

test("a VM without a renamed disk keeps its settings", () => {
  expect(changed(plain("vda"), ["vda", "vdb"])).toEqual(plain("vda", "vdb"));
});

test("each host finds a disk under the name that it has known, after any number of changes", () => {
  const home = plain("vda", "sda");
  const first = changed(home, ["vda", "vdb"], { vdb: "sda" });
  const second = changed(changed(first, ["vda", "vdb"]), ["vda", "vdb", "sda"], { vda: "vdb", vdb: "vda" });
  expect(formerNames(home, second)).toEqual(["sda", "vda", undefined]);
  expect(formerNames(first, second)).toEqual(["vdb", "vda", undefined]);
  expect(formerNames(second, second)).toEqual(["vda", "vdb", "sda"]);
});

test("the names alone count after an earlier version has dropped the note", () => {
  const exchanged = changed(plain("vda", "vdb"), ["vda", "vdb"], { vda: "vdb", vdb: "vda" });
  expect(formerNames(exchanged, plain("vda", "vdb"))).toEqual(["vda", "vdb"]);
});

test("the note of unsaved disks stays", () => {
  const now = { ...plain("vdb"), config: withUnsavedDisks(plain().config, ["vdc"]) };
  const config = withFirstNames(now, plain("sda"), new Map([["vdb", "sda"]]));
  expect([unsavedDisks({ config }), formerNames(plain("sda"), { ...now, config })]).toEqual([
    ["vdc"],
    ["sda"],
  ]);
});
