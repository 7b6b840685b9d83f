import { describe, expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { lostDomains } from "../../../node/api/failover/lost-hosts.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import { foreignPaths } from "../../../node/api/status/foreign-paths.ts";
import { type StatusFacts, statusOf } from "../../../node/api/status/status.ts";
import { triedHere } from "../../../node/api/trials/tried-copies.ts";
import type {
  DomainRow,
  HostRow,
  MemberRow,
  Migration,
  StatusProblemCode,
} from "../../../node/contract/api.ts";
import { METHODS } from "../../../node/contract/methods.ts";
import { ApiError } from "../../../node/errors/control-errors.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { runSojourn } from "../cli/run-sojourn.ts";
import { hopReport, hostRows, progress, domainRow as unreplicatedRow } from "./samples.ts";
import { startTestDaemon } from "./test-daemon.ts";

const [alpha, beta] = hostRows as readonly [HostRow, HostRow];
const members: readonly MemberRow[] = [alpha, { ...beta, state: "alive" }];
const domainRow: DomainRow = {
  ...unreplicatedRow,
  replicas: [{ hostName: "beta", kind: "replica", generation: unreplicatedRow.generation }],
};
const shutoff: DomainRow = { ...domainRow, id: "db-1", name: "db", state: "shutoff" };

const fine: StatusFacts = {
  hostName: "alpha",
  now: new Date("2026-01-02T03:04:05Z"),
  members,
  domains: [domainRow, shutoff],
  migrations: [],
  stateSeconds: () => 0,
  isSingleCopy: () => false,
  disk: { freeBytes: 50, sizeBytes: 100 },
};

const migration: Migration = {
  id: "m-1",
  domain: domainRow.id,
  name: "web",
  fromName: "alpha",
  toName: "beta",
  state: "running",
  domainIs: "at-source",
  progress,
};

describe("when a user asks for the status", () => {
  test("the status of a cluster without problems is one sentence", () => {
    const status = statusOf(fine);
    expect(status).toMatchObject({
      isFine: true,
      wants: [],
      sentence: "1 of 2 VMs run, and 2 hosts are up.",
    });
    expect(METHODS.status.result.parse(status)).toEqual(status);
  });

  test("a stuck migration names its way out, until its VM is handed over", () => {
    const remedyOf = (domainIs: Migration["domainIs"]) =>
      statusOf({ ...fine, migrations: [{ ...migration, domainIs, linkLostAt: "2026-01-02T03:02:05Z" }] })
        .wants[0]!.remedy;
    expect(remedyOf("at-source")).toContain("`sojourn cancel web`");
    expect(remedyOf("at-destination")).not.toContain("cancel");
  });

  test("the VM of a silent host is not said to have stopped", () => {
    const silent = { ...fine, members: [alpha, { ...beta, state: "dead" as const }] };
    const sentenceOf = (...domains: DomainRow[]): string => statusOf({ ...silent, domains }).sentence;
    const away = { ...domainRow, id: "mail-1", name: "mail", host: beta.host, hostName: "beta" };
    expect(sentenceOf(away)).toMatch(/^It is not known whether the only VM runs,/);
    expect(sentenceOf({ ...away, state: "unknown" })).toMatch(/^It is not known whether/);
    expect(sentenceOf(away, domainRow)).toMatch(/^1 of 2 VMs run for certain,/);
    expect(sentenceOf(shutoff)).toMatch(/^The only VM does not run,/);
  });

  test("VMs of another host that are not listed here are counted, and their host is named", () => {
    const partial = [alpha, { ...members[1]!, unlisted: 5904 }];
    expect(statusOf({ ...fine, members: partial, domains: [domainRow] })).toMatchObject({
      sentence: "At least 1 of 5905 VMs run, and 2 hosts are up.",
      counts: { domains: 5905, domainsUnlisted: 5904 },
      wants: [{ code: "DOMAINS_UNLISTED", says: "The list of VMs is partial: it lacks 5904 VMs of beta" }],
    });
  });

  test("the status names a domain that would restart from a copy which was never tried", () => {
    const restart = { state: "ready", says: "", voters: [], takesOver: "beta" };
    const facts = { ...fine, domains: [{ ...domainRow, restart } as unknown as DomainRow] };
    const self = domainRow.host;
    expect(statusOf({ ...facts, self }).wants).toMatchObject([{ code: "COPY_NOT_TRIED", host: "beta" }]);
    const last = { at: "2026-01-01T00:00:00Z", point: "1.1", hasBooted: true, reason: "" };
    const tried = [{ domain: domainRow.id, name: "web", hostName: "beta", last }];
    expect(statusOf({ ...facts, self, tried }).wants).toEqual([]);
    const elsewhere = [{ ...tried[0]!, hostName: "gamma" }];
    expect(statusOf({ ...facts, self, tried: elsewhere }).wants).toMatchObject([{ host: "beta" }]);
    expect(statusOf(facts).wants).toEqual([]);
  });

  test("the status says that scheduled trials have ended because the domain has moved to the copy's host", async () => {
    const metadata = new MemoryMetadata();
    const schedule = { everyMs: 3_600_000, expect: "web login:", forMs: 60_000 };
    await metadata.journal.commit({
      domain: domainRecord({ id: domainRow.id, name: "web", owner: "alpha" }),
      trial: { domain: domainRow.id, schedule },
    });
    const tried = await triedHere({ metadata, self: "alpha", hostName: "alpha" } as unknown as ApiDeps);
    const remedy = expect.stringContaining("try web --on beta --expect='web login:' --every 3600s --for 60s");
    expect(statusOf({ ...fine, tried }).wants).toMatchObject([{ code: "COPY_NOT_TRIED", remedy }]);
    const { problem: _problem, ...onBeta } = { ...tried[0]!, hostName: "beta" };
    expect(statusOf({ ...fine, tried: [...tried, onBeta] }).wants).toEqual([]);
  });

  test("a pair without a way is urgent, and is named once although both hosts tell of it", () => {
    const told = (from: string, to: string) => ({
      hostName: from,
      missing: [{ hostName: to, obstacle: "no-relay", reason: "no member relays" }],
      singleRelays: [],
    });
    const { isFine, wants } = statusOf({ ...fine, weakWays: [told("alpha", "beta"), told("beta", "alpha")] });
    expect(isFine).toBe(false);
    expect(wants).toMatchObject([
      {
        code: "NO_WAY",
        says: "There is no route from alpha to beta for migrations and replicas: no member relays",
        remedy: expect.stringContaining("forward TCP 4701 and 4702 to one of them"),
      },
    ]);
  });

  const stuck = { ...migration, linkLostAt: "2026-01-02T03:02:05Z" };
  const failed: Migration = {
    ...migration,
    state: "failed",
    endedAt: "2026-01-02T03:00:00Z",
    problem: { code: "MIGRATION_FAILED", message: "a read error" },
  };
  const burnt: MemberRow = {
    ...alpha,
    self: false,
    state: "revoked",
    revoked: { byName: "beta", reason: "it burned" },
  };
  const newer = { hostName: "beta", generation: 4 };
  const conflict = [alpha, beta].map(({ host, hostName }) => ({ host, hostName, generation: 3 }));
  const cases: readonly [
    code: StatusProblemCode,
    isUrgent: boolean,
    facts: Partial<StatusFacts>,
    says: string,
  ][] = [
    [
      "DOMAIN_CONFLICT",
      true,
      { domains: [{ ...domainRow, conflict }] },
      "alpha (generation 3) and beta (generation 3) both claim web",
    ],
    [
      "CLOCK_WRONG",
      false,
      { clock: { isSet: false, ahead: [] }, now: new Date(5000) },
      "The clock of alpha was never set: it shows 1970-01-01",
    ],
    [
      "CLOCK_WRONG",
      true,
      {
        clock: { isSet: true, ahead: [{ host: beta.host, hostName: "beta", seconds: 40 * 86_400 }] },
        members: [alpha, { ...beta, state: "unknown", stateSeconds: 100 }],
      },
      "The clock of beta is at least 40 days ahead of that of alpha, so alpha does not see its VMs",
    ],
    [
      "PORTS_NOT_OPENED",
      false,
      { portsProblem: "it refuses" },
      "alpha cannot open its ports in its router: it refuses",
    ],
    ["HOST_TWICE", true, { members: [{ ...alpha, isTwice: true }] }, "Two daemons run as alpha"],
    [
      "HOST_TWICE",
      true,
      {
        members: [
          { ...alpha, isTwice: true, twinAddresses: ["/ip4/10.0.0.2/tcp/4701", "/ip4/10.0.0.3/tcp/4701"] },
        ],
      },
      "on copies of one data folder, at 10.0.0.2 and 10.0.0.3",
    ],
    [
      "HTTP_PORT_TAKEN",
      true,
      { http: { url: undefined, takenAddress: "127.0.0.1:4700" } },
      "Another program listens on 127.0.0.1:4700, and gets the tokens that scripts send there",
    ],
    [
      "HTTP_PORT_TAKEN",
      false,
      { http: { url: "http://127.0.0.1:33333/", takenAddress: "127.0.0.1:4700" } },
      "the page of alpha is at http://127.0.0.1:33333/",
    ],
    [
      "DOMAIN_IN_DOUBT",
      true,
      { domains: [{ ...domainRow, state: "suspended" }], stateSeconds: () => 61 },
      "web is frozen on alpha for 61 s",
    ],
    [
      "DOMAIN_IN_DOUBT",
      true,
      {
        domains: [
          {
            ...domainRow,
            older: { generation: 3, had: 5, copies: [{ ...newer, at: "2026-01-02T03:00:00.000Z" }] },
          },
        ],
      },
      "web is not up to date on alpha: the disk here is of generation 3, but this host has already run the later generation 5; beta has a replica of generation 4, of 2026-01-02 03:00:00",
    ],
    ["DOMAIN_CRASHED", true, { domains: [{ ...domainRow, state: "crashed" }] }, "web crashed on alpha"],
    [
      "HOST_SILENT",
      true,
      { members: [{ ...alpha, self: false, state: "dead", stateSeconds: 400 }] },
      "alpha is silent for 7 min; web and db were there",
    ],
    [
      "HOST_SILENT",
      true,
      { members: [{ ...alpha, self: false, state: "dead", stateSeconds: 0 }] },
      "alpha is silent for 0 s; web and db were there",
    ],
    [
      "HOST_SILENT",
      true,
      { members: [{ ...alpha, self: false, state: "unknown", stateSeconds: 61 }] },
      "alpha is silent for at least 61 s; web and db were there",
    ],
    ["HOST_SILENT", true, { members: [burnt] }, "alpha was revoked; web and db were there"],
    [
      "HOST_SILENT",
      false,
      { members: [burnt], domains: [{ ...shutoff, replicas: [] }] },
      "alpha was revoked; db was there",
    ],
    [
      "HOST_SILENT",
      false,
      { members: [alpha, { ...beta, state: "dead", stateSeconds: 400 }] },
      "no VM is there",
    ],
    ["MIGRATION_FAILED", true, { migrations: [failed] }, "The migration of web to beta failed: a read error"],
    ["MIGRATION_STUCK", true, { migrations: [stuck] }, "waits for its link to beta for 2 min"],
    [
      "SETTING_DOUBTFUL",
      true,
      { warnings: [{ found: "name stands twice", costs: "only the last one counts", remedy: "delete one" }] },
      "On alpha name stands twice; only the last one counts",
    ],
    [
      "DOMAINS_UNLISTED",
      false,
      { domains: Array.from({ length: 4097 }, () => ({ ...domainRow, hostName: "alpha" })) },
      "Other hosts list only 4096 of the 4097 VMs of alpha",
    ],
    [
      "PATH_NARROW",
      false,
      { narrowPaths: ["10.0.0.9"] },
      "Large packets from alpha to 10.0.0.9 get lost on the way",
    ],
    [
      "BACKUP_FAILED",
      true,
      {
        backups: [
          {
            domain: domainRow.id,
            name: "web",
            isOverdue: false,
            failure: { at: "2026-01-02T03:04:05Z", hostName: "alpha", reason: "no space" },
          },
        ],
      },
      "The backup of web on alpha failed",
    ],
    [
      "DISK_NEARLY_FULL",
      false,
      { disk: { freeBytes: 4, sizeBytes: 100 } },
      "4 % of the disk of alpha is free",
    ],
    [
      "TRACKER_NOT_TRUSTED",
      false,
      { domains: [{ ...domainRow, untrusted: "its host crashed" }] },
      "web to beta compares the whole disk: its host crashed",
    ],
    [
      "COPY_MISSING",
      false,
      { domains: [{ ...domainRow, replicas: [] }] },
      "web has no replica on a second host",
    ],
  ];
  test("untracked writes matter only for the copies that would be compared", () => {
    const says = (row: Partial<typeof domainRow>) =>
      statusOf({ ...fine, domains: [{ ...domainRow, untrusted: "it ran before", ...row }] })
        .wants.filter(({ code }) => code === "TRACKER_NOT_TRUSTED")
        .map((want) => want.says);
    const beta = { host: "12D3KooWBeta", hostName: "beta" };
    const protection = [{ ...beta, behindBytes: 0 }];
    const replicas = ["beta", "gamma"].map((hostName) => ({ hostName, generation: 2 }));
    expect(says({ replicas: [] })).toEqual([]);
    expect(says({ protection })).toEqual([]);
    expect(says({ replicas, protection })).toEqual([expect.stringContaining("web to gamma compares")]);
    expect(says({ replicas, protection: [beta] })).toEqual([
      expect.stringContaining("any of beta and gamma"),
    ]);
  });

  test.each(cases)("the status lists the problem %s (urgent: %s)", (code, isUrgent, facts, says) => {
    const status = statusOf({ ...fine, ...facts });
    expect(status.wants).toEqual([
      expect.objectContaining({ code, isUrgent, says: expect.stringContaining(says) }),
    ]);
    expect(status.isFine).toBe(!isUrgent);
    expect(status.sentence.includes(says)).toBe(isUrgent);
  });

  test("the status of a lost host names the line to type for its domains, and does not count them as running", () => {
    const lost: MemberRow = { ...alpha, self: false, state: "dead", stateSeconds: 0 };
    const { wants, sentence } = statusOf({ ...fine, members: [lost] });
    expect(wants[0]!.remedy).toContain("`sojourn recover web` says which host can run it from a replica");
    expect(wants[0]!.domains).toEqual(["web", "db"]);
    expect(sentence).toMatch(/^0 of 2 VMs run/);
    expect(statusOf({ ...fine, members: [burnt] }).wants[0]!.remedy).toContain("`sojourn recover web`");
    const alone = [{ ...domainRow, replicas: [] }];
    for (const [member, count] of [[lost, 1] as const, [burnt, 0] as const]) {
      expect(lostDomains([member], alone)).toBe(count);
      expect(lostDomains([member], [domainRow])).toBe(1);
    }
    expect(lostDomains(members, [domainRow])).toBe(0);
    expect(statusOf({ ...fine, members: [lost], domains: alone }).wants[0]!.remedy).toContain(
      "`sojourn restore web --from FOLDER`",
    );
    expect(statusOf({ ...fine, members: [burnt], domains: alone, isSingleCopy: () => true }).wants).toEqual(
      [],
    );
  });

  test("the replica of a VM that was removed or replaced does not count as a VM", () => {
    const domains = [domainRow, { ...domainRow, id: "old", state: "gone" as const }];
    expect(statusOf({ ...fine, domains }).counts.domains).toBe(1);
  });

  test("a host that this daemon has never heard counts as silent after a minute", () => {
    const unheard: MemberRow = { ...beta, state: "unknown", stateSeconds: 59 };
    const domains = [{ ...domainRow, host: beta.host }];
    expect(statusOf({ ...fine, members: [alpha, unheard], domains }).wants).toEqual([]);
    const later = [alpha, { ...unheard, stateSeconds: 60 }];
    expect(statusOf({ ...fine, members: later, domains }).isFine).toBe(false);
  });

  test("the status leaves out interruptions of a few seconds, and failures that are older than a day", () => {
    const brief = { ...migration, linkLostAt: "2026-01-02T03:04:00Z" };
    const old = { ...failed, endedAt: "2026-01-01T03:00:00Z" };
    const facts = { domains: [{ ...domainRow, state: "suspended" }] as const, migrations: [brief, old] };
    expect(statusOf({ ...fine, ...facts }).wants).toEqual([]);
  });

  test("the status reminds of domains without a second copy, unless the user has put the reminder away", () => {
    const domains = [domainRow, shutoff].map((row) => ({ ...row, replicas: [] }));
    expect(statusOf({ ...fine, domains }).wants).toMatchObject([
      { code: "COPY_MISSING", says: "web and db have no replica on a second host", domains: ["web", "db"] },
    ]);
    const isSingleCopy = (id: string): boolean => id === domainRow.id;
    expect(statusOf({ ...fine, domains, isSingleCopy }).wants).toMatchObject([
      { code: "COPY_MISSING", domain: "db", domains: ["db"] },
    ]);
  });

  test("a fresh copy counts as a second one, and the status says if it is older than it should be", () => {
    const point = { name: "1.7", at: "2026-01-02T03:00:00Z", ageSeconds: 300 };
    const copy = { host: beta.host, hostName: "beta", everySeconds: 60, point };
    const protectedRow = (late?: string): DomainRow => ({
      ...domainRow,
      replicas: [],
      protection: [{ ...copy, ...(late && { late }) }],
    });
    expect(statusOf({ ...fine, domains: [protectedRow()] }).wants).toEqual([]);
    expect(statusOf({ ...fine, domains: [protectedRow("beta does not answer")] }).wants).toMatchObject([
      { code: "COPY_LATE", says: "The replica of web on beta is 5 min old: beta does not answer" },
    ]);
    // A domain that is off writes nothing.
    const off: DomainRow = { ...protectedRow("the VM is off"), state: "shutoff" };
    expect(statusOf({ ...fine, domains: [off] }).wants).toEqual([]);
    const failing = [{ host: "B", hostName: "beta", late: "its disk is full", isFailing: true }];
    expect(statusOf({ ...fine, domains: [{ ...off, protection: failing }] }).wants).toMatchObject([
      { code: "COPY_LATE", says: "The replica of web on beta is not made yet: its disk is full" },
    ]);
  });

  test("a late replica is urgent if its points fail and the VM has failover, unless the VM migrates", () => {
    const point = { name: "1.7", at: "2026-01-02T03:00:00Z", ageSeconds: 300 };
    const slow = { host: "B", hostName: "beta", point, late: "why" };
    const protection = [{ ...slow, isFailing: true }];
    const restart = { state: "ready", says: "", voters: [] };
    const isFine = (row: object): boolean =>
      statusOf({ ...fine, domains: [{ ...domainRow, migration: undefined, ...row } as unknown as DomainRow] })
        .isFine;
    expect(isFine({ protection, restart })).toBe(false);
    expect(isFine({ protection })).toBe(true);
    expect(isFine({ protection: [slow], restart })).toBe(true);
    expect(isFine({ protection, restart, migration: progress })).toBe(true);
  });

  test("a guest whose writes wait for space is urgent", () => {
    const fullDisks = [{ vbd: "root", path: "/srv/root.img", fullPath: "/srv" }];
    expect(statusOf({ ...fine, domains: [{ ...domainRow, fullDisks }] }).wants).toMatchObject([
      { code: "DOMAIN_WAITS_FOR_DISK", isUrgent: true, domain: "web" },
    ]);
  });

  test("the status lists the most urgent problem first", () => {
    const domains: DomainRow[] = [
      { ...domainRow, replicas: [] },
      { ...shutoff, state: "crashed" },
      { ...domainRow, conflict },
    ];
    const { wants, sentence } = statusOf({ ...fine, domains });
    expect(wants.map(({ code }) => code)).toEqual(["DOMAIN_CONFLICT", "DOMAIN_CRASHED", "COPY_MISSING"]);
    expect(sentence).toContain("1 more is urgent.");
  });

  test("`status --mute` hides the reminder for one domain, and `--unmute` shows it again", async () => {
    await using daemon = await startTestDaemon({
      "put-away": ({ domain, back = false }) => ({ domain: "id-1", name: domain, isPutAway: !back }),
    });
    const { stdout } = await runSojourn(["status", "--mute", "web"], daemon);
    expect(stdout).toContain("web needs no replica");
    expect((await runSojourn(["status", "--unmute", "web"], daemon)).stdout).toContain("reminds again");
    expect((await runSojourn(["status", "--mute", "a", "--unmute", "b"], daemon)).code).toBe(2);
  });

  test("`sojourn status` exits with 0, or with 1 if a problem is urgent", async () => {
    const facts = [fine, { ...fine, domains: [{ ...domainRow, state: "crashed" as const }] }];
    await using daemon = await startTestDaemon({ status: () => statusOf(facts.shift()!) });
    expect(await runSojourn(["status"], daemon)).toEqual({
      code: 0,
      stderr: "",
      stdout: "1 of 2 VMs run, and 2 hosts are up.\n",
    });
    const { code, stdout } = await runSojourn(["status", "--json"], daemon);
    expect({ code, isFine: JSON.parse(stdout).isFine }).toEqual({ code: 1, isFine: false });
  });
});

describe("in the daemon's list of migrations", () => {
  const id = progress.migration;
  const error = (code: string, exitCode = 1): ApiError => new ApiError({ code, message: "no", exitCode });

  test("a migration without a link has the time when the link was lost, until the link is back", () => {
    let now = 1000;
    const book = new MigrationBook(() => now);
    book.note("web", { ...progress, connected: false, phase: "negotiating" });
    expect(book.get(id)?.linkLostAt).toBeUndefined();
    book.note("web", progress);
    now = 2000;
    book.note("web", { ...progress, connected: false });
    now = 3000;
    book.note("web", { ...progress, connected: false });
    expect(book.get(id)?.linkLostAt).toBe("1970-01-01T00:00:02.000Z");
    book.note("web", progress);
    expect(book.get(id)).toMatchObject({ state: "running", startedAt: "1970-01-01T00:00:01.000Z" });
    expect(book.get(id)?.linkLostAt).toBeUndefined();
  });

  test("a migration goes on when a second one of its domain is refused, and its result never changes", () => {
    const book = new MigrationBook(() => 1000);
    book.note("web", progress);
    book.failed("web", error("MIGRATION_BUSY"));
    expect(book.newest("web")?.state).toBe("running");
    book.failed("web", error("MIGRATION_UNDECIDED", 4));
    expect(book.newest("web")).toMatchObject({ state: "undecided", domainIs: "undecided" });
    book.completed({ ...hopReport, migration: id });
    book.failed("web", error("MIGRATION_FAILED"));
    book.note("web", progress);
    expect(book.newest("web")).toMatchObject({ state: "completed", domainIs: "at-destination" });
  });
});

test("the advice for a path with other data deletes no replica", () => {
  const paths = [{ disk: "root", path: "/dev/sdb", reason: "it has another WWID", isForgotten: false }];
  const [want] = foreignPaths({ domains: [{ name: "web", foreignPaths: paths }], hostName: "beta" });
  expect(want?.remedy).toContain("copies the disk to a new file");
  expect(want?.remedy).not.toContain("--purge");
});
