/** Tests that clients hear of another host's inventory that comes late. */

import { expect, test } from "vitest";
import { Inventories } from "../../../node/api/cluster/inventories.ts";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { Changes } from "../../../node/api/events/changes.ts";

test("a late inventory causes an event, and the next caller gets it", async () => {
  const [changes, report, inventory] = [new Changes(), Promise.withResolvers(), { unregistered: [] }];
  const inventories = new Inventories({
    self: "self",
    eventLog: { changes },
    data: () => ({ status: { inventory: async () => inventory } }),
    membership: { active: () => ["slow"] },
    placements: { views: () => [] },
    reader: { read: () => report.promise },
  } as unknown as ApiDeps);
  expect([...(await inventories.all()).keys()]).toEqual(["self"]);
  await new Promise((heard) => {
    changes.onChange(heard);
    report.resolve(inventory);
  });
  expect([...(await inventories.all()).keys()]).toEqual(["self", "slow"]);
});
