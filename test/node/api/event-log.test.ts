import { expect, test } from "vitest";
import { EventLog } from "../../../node/api/events/event-log.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import type { CustodyReport } from "../../../node/contract/api.ts";
import type { DomainView } from "../../../node/control/placement/host-placements.ts";

const viewOn = (hostName: string, generation: number) =>
  ({
    claim: { domain: "id", name: "web", state: "running", hostName, generation },
    others: [],
  }) as unknown as DomainView;

const history = (kind: string, generation: number) => async () =>
  ({ certificates: [{ kind, generation, fromName: "alpha", toName: "beta" }] }) as unknown as CustodyReport;

test.each([
  ["shows a handover", history("handover", 5), "web moved from alpha to beta"],
  ["ends too early", history("handover", 2), "web is on beta, no longer on alpha"],
  ["cannot be fetched", () => Promise.reject(new Error("no link")), "web is on beta, no longer on alpha"],
])("a VM skips generations, and its history %s", async (_, custody, says) => {
  let changed = (_domain: string): void => undefined;
  const events = new EventLog({
    hostName: "alpha",
    migrations: new MigrationBook(Date.now),
    now: Date.now,
    custody,
    peers: { nameOf: (host) => host },
    membership: { views: () => [], onChange: () => () => undefined },
    placements: {
      views: () => [viewOn("alpha", 2)],
      view: () => viewOn("beta", 5),
      onChange: (listener) => {
        changed = listener;
        return () => undefined;
      },
    },
  });
  events.start();
  const told = new Promise((resolve) => events.onEvent(resolve));
  changed("id");
  expect(await told).toMatchObject({ says });
});
