import { appendFile, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { EventFile } from "../../../node/api/events/event-file.ts";
import { EventLog } from "../../../node/api/events/event-log.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import { SingleCopyDomains } from "../../../node/api/status/single-copy-domains.ts";
import type { MembershipChange } from "../../../node/control/membership/host-membership.ts";

let folder: string;
let path: string;
let warnings: string[];
const log = { warn: (message: string) => void warnings.push(message) };

beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-events-"));
  path = join(folder, "events.jsonl");
  warnings = [];
});
afterEach(() => rm(folder, { recursive: true }));

/** Creates the same objects that a daemon creates at its start. */
async function begin() {
  const file = new EventFile(path, log);
  const past = await file.load();
  const migrations = new MigrationBook(() => 1000);
  let hear: (change: MembershipChange) => void = () => undefined;
  const listen = (listener: typeof hear) => {
    hear = listener;
    return () => undefined;
  };
  const eventLog = new EventLog({
    hostName: "alpha",
    past,
    migrations,
    now: () => 1000,
    peers: { nameOf: (host) => host },
    membership: { views: () => [], onChange: listen },
    placements: { views: () => [], view: () => undefined, onChange: () => () => undefined },
  });
  file.follow(eventLog);
  eventLog.start();
  return { file, eventLog, member: (change: MembershipChange) => hear(change) };
}

const says = ({ eventLog }: { eventLog: EventLog }) => eventLog.newest().map((event) => event.says);

test("a restarted daemon still has its earlier events, and continues their numbers", async () => {
  const first = await begin();
  expect(first.eventLog.newest()).toEqual([]);
  first.member({ host: "beta", from: "alive", to: "dead" });
  first.member({ host: "beta", from: "dead", to: "alive" });
  await first.file.idle();

  const second = await begin();
  const before = says(first);
  expect(before).toEqual(["beta is back", "beta is silent"]);
  expect(says(second)).toEqual(["alpha began to listen again", ...before]);
  expect(second.eventLog.newest()[0]!.number).toBe(3);
  await second.file.idle();
  expect(warnings).toEqual([]);
});

test("a host that changes all the time cannot push out the events of others", async () => {
  const { file, eventLog, member } = await begin();
  member({ host: "beta", from: "alive", to: "dead" });
  for (let change = 0; change < 3000; change++) {
    member({ host: "evil", from: "alive", to: "dead" });
    member({ host: "evil", from: "dead", to: "alive" });
  }
  expect(says({ eventLog })).toContain("beta is silent");
  await file.idle();
});

test("damaged lines in the file of events are skipped, and the next event removes them", async () => {
  const first = await begin();
  first.member({ host: "beta", from: "alive", to: "dead" });
  await first.file.idle();
  await writeFile(path, `what is this?\n${await readFile(path, "utf8")}`);
  await appendFile(path, '{"number":2,"at":"20');

  const second = await begin();
  await second.file.idle();
  expect(says(second)).toEqual(["alpha began to listen again", "beta is silent"]);
  const lines = (await readFile(path, "utf8")).split("\n");
  expect(lines).toHaveLength(3);
  expect(lines.slice(0, 2).map((line) => JSON.parse(line).number)).toEqual([1, 2]);
});

test("events that could not be written to the disk are written together with the next event", async () => {
  const first = await begin();
  await rm(folder, { recursive: true });
  first.member({ host: "beta", from: "alive", to: "dead" });
  await first.file.idle();
  expect(warnings).toEqual(["the history of events is kept in memory only"]);
  await mkdir(folder);
  first.member({ host: "beta", from: "dead", to: "alive" });
  await first.file.idle();
  expect((await readFile(path, "utf8")).split("\n")).toHaveLength(3);
});

test("`status --mute` still hides a domain's reminder after a restart, unless its file is damaged", async () => {
  const file = join(folder, "put-away.json");
  const singleCopy = new SingleCopyDomains(file, log);
  await Promise.all([
    singleCopy.set("id-1", true),
    singleCopy.set("id-2", true),
    singleCopy.set("id-1", false),
  ]);
  const again = new SingleCopyDomains(file, log);
  expect([again.has("id-1"), again.has("id-2")]).toEqual([false, true]);
  expect(warnings).toEqual([]);
  await writeFile(file, "{}");
  expect(new SingleCopyDomains(file, log).has("id-2")).toBe(false);
  expect(warnings).toHaveLength(1);
});
