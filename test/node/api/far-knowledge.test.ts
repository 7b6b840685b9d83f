/**
 * Tests what a host learns from others: events that it missed, migrations between other hosts, and the end of a
 * migration whose answer was lost.
 */

import { describe, expect, test } from "vitest";
import { withTold } from "../../../node/api/domains/domain-history.ts";
import { EventLog } from "../../../node/api/events/event-log.ts";
import { learnMissedEvents } from "../../../node/api/events/missed-events.ts";
import { AskedMigrations } from "../../../node/api/migrations/asked-migrations.ts";
import { FarMigrations, type FarMigrationsDeps } from "../../../node/api/migrations/far-migrations.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import type { Happening, HistoryRow, Migration } from "../../../node/contract/api.ts";
import type { MembershipChange } from "../../../node/control/membership/host-membership.ts";
import { NodeError } from "../../../node/errors/errors.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { hopReport, progress } from "./samples.ts";

const STARTED_MS = Date.parse("2026-01-02T12:00:00Z");
const at = (minutes: number): string => new Date(STARTED_MS + minutes * 60_000).toISOString();

describe("events that other hosts tell", () => {
  const own = (number: number, minutes: number, says: string): Happening => {
    return { number, at: at(minutes), kind: "domain", isWrong: false, says };
  };

  /** Starts to collect events at noon, after a daemon's life that ended an hour before. */
  const away = { fromMs: STARTED_MS - 3_600_000, toMs: STARTED_MS };

  function begin(): EventLog {
    const none = { views: () => [], view: () => undefined, onChange: () => () => undefined };
    const eventLog = new EventLog({
      hostName: "alpha",
      past: [own(1, -61, "db crashed on beta"), own(2, -60, "web runs on beta")],
      membership: none,
      placements: none,
      peers: { nameOf: (host) => host },
      migrations: new MigrationBook(() => STARTED_MS),
      now: () => STARTED_MS,
    });
    eventLog.start();
    return eventLog;
  }

  test("stand where they belong, once, and with the host that tells them", () => {
    const eventLog = begin();
    eventLog.addTold(
      [own(70, -20, "web is shut down on beta"), own(69, -30, "web moved from beta to gamma")],
      { toldBy: "beta", ...away },
    );
    eventLog.addTold([own(7, -30.5, "web moved from beta to gamma")], { toldBy: "gamma", ...away });
    expect(eventLog.newest().map(({ says, toldBy }) => [says, toldBy])).toEqual([
      ["alpha began to listen again", undefined],
      ["web is shut down on beta", "beta"],
      ["web moved from beta to gamma", "beta"],
      ["web runs on beta", undefined],
      ["db crashed on beta", undefined],
    ]);
    const numbers = eventLog.newest().map(({ number }) => number);
    expect(numbers).toEqual(numbers.toSorted((a, b) => b - a));
  });

  /** Asks other hosts for events, with `read`, as `change` says that they are lost and heard again. */
  function learn(eventLog: EventLog, read: (host: string) => Promise<Happening[]>) {
    const clock = { nowMs: STARTED_MS + 10 * 60_000 };
    let listener: (change: MembershipChange) => void = () => undefined;
    const onChange = (added: typeof listener) => {
      listener = added;
      return () => undefined;
    };
    learnMissedEvents({
      eventLog,
      reader: { read: read as never },
      peers: { nameOf: (host) => host },
      log: NO_LOG,
      now: () => clock.nowMs,
      membership: { views: () => [], onChange },
    });
    return {
      clock,
      lose: (host: string): void => listener({ host, from: "alive", to: "dead" }),
      hear: (host: string): void => listener({ host, from: "dead", to: "alive" }),
    };
  }

  test("are asked for when the network was parted, from each host that is heard again", async () => {
    const eventLog = begin();
    const { clock, lose, hear } = learn(eventLog, async (host) => [
      own(1, 12, `web moved from beta to ${host}`),
      { ...own(2, 19, `${host} began to listen again`), kind: "host", host },
    ]);
    lose("gamma");
    clock.nowMs += 10 * 60_000;
    hear("gamma");
    await expect
      .poll(() =>
        eventLog
          .newest()
          .map(({ says, toldBy }) => [says, toldBy])
          .slice(0, 2),
      )
      .toEqual([
        ["web moved from beta to gamma", "gamma"],
        ["alpha began to listen again", undefined],
      ]);
  });

  test("are left out if they have names that no honest host gives", async () => {
    const eventLog = begin();
    const { clock, lose, hear } = learn(eventLog, async () => [
      { ...own(1, 12, "one"), domain: "$(run)" },
      { ...own(2, 12, "two"), host: "beta\u001b[2J" },
      { ...own(3, 12, "three"), domain: "web", host: "Rack 3" },
    ]);
    lose("gamma");
    clock.nowMs += 10 * 60_000;
    hear("gamma");
    await expect.poll(() => eventLog.newest().map(({ says }) => says)).toContain("three");
    expect(eventLog.newest().filter(({ says }) => ["one", "two"].includes(says))).toEqual([]);
  });

  test("are asked for from a few hosts at once, however many come back", async () => {
    const hosts = Array.from({ length: 16 }, (_, index) => `host-${index}`);
    const asked: string[] = [];
    const open: PromiseWithResolvers<Happening[]>[] = [];
    const { lose, hear } = learn(begin(), (host) => {
      asked.push(host);
      const answer = Promise.withResolvers<Happening[]>();
      open.push(answer);
      return answer.promise;
    });
    for (const host of hosts) lose(host);
    for (const host of hosts) hear(host);
    // A host that is lost again while it waits is asked only when it is back.
    lose("host-15");
    while (asked.length < 15) {
      expect(open.length).toBeGreaterThan(0);
      expect(open.length).toBeLessThanOrEqual(4);
      const before = asked.length;
      // An error lets the next host be asked as well.
      if (before % 2 === 0) open.shift()!.resolve([]);
      else open.shift()!.reject(new Error("lost"));
      await expect.poll(() => asked.length).toBeGreaterThan(before);
    }
    for (const answer of open.splice(0)) answer.resolve([]);
    hear("host-15");
    await expect.poll(() => asked).toEqual(hosts);
  });

  test("are asked for from 16 hosts, however many come back, and the newest 5,000 are kept", async () => {
    const hosts = Array.from({ length: 200 }, (_, index) => `host-${index}`);
    let [asked, answered] = [0, 0];
    const eventLog = begin();
    const { clock, lose, hear } = learn(eventLog, async (host) => {
      asked += 1;
      if (asked % 2 === 0) throw new Error("lost");
      answered += 1;
      return Array.from({ length: 250 }, (_, index) => own(index, 12, `${index} moved from beta to ${host}`));
    });
    const part = async (): Promise<void> => {
      for (const host of hosts) lose(host);
      clock.nowMs += 10 * 60_000;
      for (const host of hosts) hear(host);
      await expect.poll(() => answered).toBe(16);
    };
    await part();
    // This host was parted from the others again, so what they know by now is new.
    clock.nowMs += 60 * 60_000;
    answered = 0;
    await part();
    expect(asked).toBeLessThanOrEqual(64);
    for (let host = 0; host < 24; host++) {
      const told = Array.from({ length: 250 }, (_, index) => own(index, -30, `${index} left host-${host}`));
      eventLog.addTold(told, { toldBy: `host-${host}`, ...away });
    }
    expect(eventLog.newest()).toHaveLength(5000);
    // An event that is older than all of these has no place, so nobody hears of it either.
    const announced: Happening[] = [];
    eventLog.onEvent((event) => void announced.push(event));
    eventLog.addTold([own(1, -50, "web left beta")], { toldBy: "beta", ...away });
    expect(announced).toEqual([]);
  });

  test("are left out if this host was there, and if a third host told them", () => {
    const eventLog = begin();
    const told = [own(1, -60, "web runs on beta"), own(2, -90, "old news"), own(3, 1, "news of the future")];
    eventLog.addTold([...told, { ...own(4, -10, "hearsay"), toldBy: "gamma" }], {
      toldBy: "beta",
      ...away,
    });
    expect(eventLog.newest()).toHaveLength(3);
  });
});

test("from each host only that is taken which it alone knows of a domain's history", () => {
  const stay = (generation: number, hostName: string): HistoryRow => ({
    generation,
    host: hostName,
    hostName,
  });
  const rows = [stay(1, "beta"), stay(2, "gamma"), stay(3, "beta")];
  const cost = (generation: number, downtimeMs: number): HistoryRow => {
    return { ...stay(generation, "any"), hop: { ...hopReport, generation, downtimeMs } };
  };
  const told = new Map([
    ["beta", [cost(2, 20), cost(3, 999)]],
    ["gamma", [cost(2, 999), cost(3, 30)]],
  ]);
  expect(withTold(rows, told).map(({ hop }) => hop?.downtimeMs)).toEqual([undefined, 20, 30]);
});

const moving: Migration = {
  id: "m-1",
  domain: "id-1",
  name: "web",
  fromName: "beta",
  toName: "gamma",
  state: "running",
  domainIs: "at-source",
  progress,
};
const report = { ...hopReport, migration: "m-1" };

/** A host that is asked for its migrations. `answer` returns them, or throws if the host cannot be reached. */
function partsFor(answer: () => readonly Migration[], at = "beta") {
  const clock = { nowMs: STARTED_MS };
  const status = { of: "alive" };
  const migrations = new MigrationBook(() => clock.nowMs);
  const deps = {
    migrations,
    hostName: "alpha",
    log: { debug: () => undefined },
    peers: { nameOf: (host: string) => host, find: (name: string) => ({ host: name }) },
    membership: { views: () => [{ host: "beta", status: "alive" }], statusOf: () => status.of },
    placements: {
      view: () => ({
        claim: { host: at, hostName: at, name: "web", generation: 2, replicas: [] },
        others: [],
      }),
    },
    reader: { read: async () => answer() },
  };
  return {
    clock,
    status,
    migrations,
    deps: deps as unknown as FarMigrationsDeps & ConstructorParameters<typeof AskedMigrations>[0],
  };
}

test("a migration between other hosts is known here, and is not taken for one that this host has asked for", async () => {
  let rows: readonly Migration[] = [moving, { ...moving, id: "m-2", fromName: "delta" }];
  const { migrations, deps } = partsFor(() => rows);
  const far = new FarMigrations(deps);
  expect(await far.ask()).toBe(true);
  expect(migrations.all().map(({ id, state }) => [id, state])).toEqual([["m-1", "running"]]);
  expect(migrations.isOurs(migrations.get("m-1")!)).toBe(false);
  rows = [{ ...moving, state: "completed", domainIs: "at-destination", endedAt: at(1), report }];
  expect(await far.ask()).toBe(false);
  expect(migrations.get("m-1")).toMatchObject({ state: "completed", report });
  // Asking each host of a large cluster would need too many connections.
  const many = Array.from({ length: 65 }, (_, index) => ({ host: `host-${index}`, status: "alive" }));
  const membership = { views: () => many } as unknown as FarMigrationsDeps["membership"];
  rows = [{ ...moving, fromName: "host-1" }];
  expect(await new FarMigrations({ ...deps, membership }).ask()).toBe(false);
});

test("the progress of a migration counts as old while its source does not answer", async () => {
  let isUp = true;
  const { migrations, deps } = partsFor(() => {
    if (!isUp) throw new Error("the daemon has stopped");
    return [moving];
  });
  let nowMs = 0;
  const far = new FarMigrations(deps, () => (nowMs += 60_000));
  const unheard = async (): Promise<boolean> => {
    await far.ask();
    return migrations.get("m-1")?.unheardSince !== undefined;
  };
  expect(await unheard()).toBe(false);
  isUp = false;
  expect(await unheard()).toBe(true);
  isUp = true;
  expect(await unheard()).toBe(false);
});

test("a migration between other hosts is forgotten when nobody watches it any more, unless it has ended", async () => {
  let rows: readonly Migration[] = [moving, { ...moving, id: "m-2", domain: "id-2" }];
  const { migrations, deps } = partsFor(() => rows);
  migrations.note("id-3", { ...progress, migration: "m-3", fromName: "beta", toName: "gamma" });
  const far = new FarMigrations(deps);
  const stop = far.watch();
  await expect.poll(() => migrations.all()).toHaveLength(3);
  rows = [{ ...moving, state: "completed", domainIs: "at-destination", endedAt: at(1), report }];
  await far.ask();
  stop();
  expect(migrations.all().map(({ id }) => id)).toEqual(["m-3", "m-1"]);
  expect(migrations.newest("id-2")).toBeUndefined();
});

test("a member can neither end other hosts' migrations here, nor fill the list with invented ones", async () => {
  const told = new Map<string, readonly Migration[]>([["beta", [moving]]]);
  const views = ["beta", "evil"].map((host) => ({ host, status: "alive" }));
  const { migrations, deps } = partsFor(() => []);
  const placements = {
    // Evil has a domain, and a copy of web that is older than beta's.
    view: (domain: string) => {
      const replicas = domain === "id-1" ? [{ host: "evil", generation: 1 }] : [];
      return { claim: { host: domain === "id-1" ? "beta" : "evil", generation: 3, replicas }, others: [] };
    },
  };
  const reader = { read: async (host: string) => told.get(host) ?? [] };
  const changed = { ...deps, placements, reader, membership: { views: () => views } };
  // A minute passes between two questions, so that each of them goes to every host.
  let nowMs = 0;
  const far = new FarMigrations(changed as unknown as FarMigrationsDeps, () => (nowMs += 60_000));
  migrations.note("id-own", { ...progress, migration: "m-own", fromName: "alpha", toName: "beta" });
  migrations.note(
    "id-asked",
    { ...progress, migration: "m-asked", fromName: "beta", toName: "gamma" },
    "beta",
  );
  await far.ask();
  const end = { state: "failed", domainIs: "at-source", endedAt: at(1) } as const;
  const lie = { ...moving, domain: "id-evil", fromName: "evil" };
  told.set(
    "evil",
    ["m-own", "m-asked", "m-1"].map((id) => ({ ...lie, ...end, id })),
  );
  await far.ask();
  expect(migrations.all().map(({ id, state }) => [id, state])).toEqual([
    ["m-own", "running"],
    ["m-asked", "running"],
    ["m-1", "running"],
  ]);
  // Evil is not the source of web, and no honest host's migration has such a long text.
  told.set("evil", [
    { ...lie, id: "m-web", domain: "id-1" },
    { ...lie, id: "m-long", toName: "x".repeat(10_000) },
  ]);
  await far.ask();
  expect(migrations.all()).toHaveLength(3);
  for (let round = 0; round < 4; round++) {
    const rows = Array.from({ length: 32 }, (_, index) => ({ ...lie, id: `m-${round}-${index}` }));
    told.set("evil", rows);
    await far.ask();
    expect(migrations.all()).toHaveLength(35);
    told.set(
      "evil",
      rows.map((row) => ({ ...row, ...end })),
    );
    await far.ask();
  }
  expect(migrations.get("m-own")).toMatchObject({ state: "running" });
});

test("a host that was asked for one migration cannot end another one with its answer", () => {
  const { migrations } = partsFor(() => []);
  migrations.note("id-own", { ...progress, migration: "m-own", fromName: "alpha", toName: "beta" });
  migrations.note("id-own", { ...progress, migration: "m-own", phase: "completed" }, "evil");
  migrations.completed({ ...report, migration: "m-own" }, "evil");
  expect(migrations.get("m-own")).toMatchObject({ state: "running", progress: { phase: progress.phase } });
  migrations.completed({ ...report, migration: "m-own" });
  expect(migrations.get("m-own")).toMatchObject({ state: "completed" });
});

test("while a migration runs, only its source is asked often, and the other hosts take turns", async () => {
  const views = Array.from({ length: 40 }, (_, index) => ({ host: `host-${index}`, status: "alive" }));
  const asked: string[] = [];
  const read = async (host: string): Promise<Migration[]> => {
    asked.push(host);
    return host === "host-20" ? [{ ...moving, fromName: host }] : [];
  };
  const { deps } = partsFor(() => [], "host-20");
  let nowMs = 0;
  const changed = { ...deps, membership: { views: () => views }, reader: { read } };
  const far = new FarMigrations(changed as unknown as FarMigrationsDeps, () => nowMs);
  const after = async (seconds: number): Promise<string[]> => {
    nowMs += seconds * 1000;
    await far.ask();
    return asked.splice(0);
  };
  expect(await after(0)).toHaveLength(16);
  expect(await after(10)).toContain("host-20");
  expect(await after(2)).toEqual(["host-20"]);
  expect((await after(8)).toSorted()).toEqual(
    ["host-20", ...views.slice(32).map(({ host }) => host)].toSorted(),
  );
});

describe("a migration whose answer was lost", () => {
  const unanswered = new NodeError("COMMAND_UNANSWERED", { host: "beta", reason: "the connection was lost" });

  function lost(answer: () => readonly Migration[], at?: string, hostIs = "alive") {
    const { clock, status, migrations, deps } = partsFor(answer, at);
    status.of = hostIs;
    migrations.note("id-1", { ...progress, migration: "m-1", fromName: "beta", toName: "gamma" });
    migrations.failed("id-1", unanswered);
    expect(migrations.get("m-1")).toMatchObject({ state: "undecided" });
    const asked = new AskedMigrations(deps, () => clock.nowMs);
    const later = async (seconds: number): Promise<unknown> => {
      clock.nowMs += seconds * 1000;
      await asked.settle();
      return migrations.get("m-1");
    };
    return later;
  }

  test("ends as its source says", async () => {
    const later = lost(() => [
      { ...moving, state: "completed", domainIs: "at-destination", endedAt: at(1), report },
    ]);
    expect(await later(11)).toMatchObject({ state: "completed", domainIs: "at-destination", report });
    expect(await later(11)).not.toHaveProperty("problem");
  });

  test("has failed if its source does not know it any more, and still has the domain", async () => {
    const later = lost(() => []);
    expect(await later(11)).toMatchObject({ state: "undecided" });
    expect(await later(31)).toMatchObject({
      state: "failed",
      domainIs: "at-source",
      problem: { code: "MIGRATION_FAILED" },
    });
  });

  test("has ended if the domain is at the destination, although the source is lost for ever", async () => {
    const silent = (): never => {
      throw new Error("no answer");
    };
    expect(await lost(silent)(3600)).toMatchObject({ state: "undecided" });
    expect(await lost(silent, "gamma")(11)).toMatchObject({ state: "completed", domainIs: "at-destination" });
  });

  test("is not asked for at a dead host, whose silence would only delay the user", async () => {
    let asked = 0;
    const count = (): Migration[] => {
      asked += 1;
      return [];
    };
    expect(await lost(count, "gamma", "dead")(11)).toMatchObject({ state: "completed" });
    expect(asked).toBe(0);
  });
});
