import { chmodSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { Arrivals } from "../../../../node/hypervisors/xen/arrivals.ts";
import { Xl } from "../../../../node/hypervisors/xen/xl.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
/** A program in xl's place. It has the domain `ID` twice, as a host that receives a domain from itself. */
const XL = `#!/bin/sh
cd "$(dirname "$0")"
echo "$@" >>told
if [ "$1" = list ]; then
  echo "web 7 96 1 -b---- 12.3 ${ID} - -"
  echo "web--incoming 8 96 1 --p--- 0.0 ${ID} - -"
fi
`;

let folder: string;
let arrivals: Arrivals;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-xen-"));
  writeFileSync(join(folder, "xl"), XL);
  chmodSync(join(folder, "xl"), 0o755);
  arrivals = new Arrivals(new Xl(join(folder, "xl")));
});
afterEach(() => rmSync(folder, { recursive: true }));

const told = (): string[] => readFileSync(join(folder, "told"), "utf8").trim().split("\n");

test("a received domain is looked up before its guest waits, and then one call lets it run", async () => {
  arrivals.look(ID);
  const domain = await arrivals.letRun(ID, { type: "hvm" });
  expect(domain).toMatchObject({ domid: 8, name: "web--incoming" });
  expect(told()).toEqual(["list -v", "unpause 8"]);
});

test("a domain that was not looked up, has gone, or that Xen does not let run is left to the slow way", async () => {
  expect(await arrivals.letRun(ID, { type: "hvm" })).toBeUndefined();
  arrivals.look(ID);
  arrivals.forget(ID);
  expect(await arrivals.letRun(ID, { type: "hvm" })).toBeUndefined();
  arrivals.look(ID);
  // This machine has no Xen that could be called.
  expect(await arrivals.letRun(ID, { type: "pvh" })).toBeUndefined();
  expect(told()).not.toContain("unpause 8");
});
