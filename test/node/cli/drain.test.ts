import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { namingLostLinks } from "../../../node/cli/drain.ts";
import type { DomainRow, PlannedMove } from "../../../node/contract/api.ts";
import { DrainNotes } from "../../../node/data/domains/guests/drain-notes.ts";
import { NodeError } from "../../../node/errors/errors.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { environmentOf } from "../../../testnet/harness/executable.ts";
import { domainDetail, domainRow, hostRows, progress, readyRestart } from "../api/samples.ts";
import { startTestDaemon, type TestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE, runSojourn } from "./run-sojourn.ts";

const SELF = domainRow.host;
const OWN: DomainRow[] = [
  domainRow,
  { ...domainRow, id: "id-of-mail", name: "mail" },
  { ...domainRow, id: "id-of-old", name: "old", state: "shutoff" },
  { ...domainRow, id: "id-of-dead", name: "dead", state: "crashed" },
  { ...domainRow, id: "id-of-far", name: "far", host: "12D3KooWBeta", hostName: "beta" },
];

let daemon: TestDaemon;
/** The requests that the daemon got, in their order. */
let asked: string[];
/** For each of these domains, the daemon refuses the request with this error. */
let refusals: Map<string, NodeError>;
/** The domains that `drain` has looked at, one by one. */
let shown: string[];
/** If true, no migration ends before all have been requested. */
let moveTogether: boolean;
let bothWait: PromiseWithResolvers<void>;
/** Called with the id of each domain that was stopped. */
let whenStopped: (domain: string) => void;
/** If true, no domain ends before all have been asked to. */
let endTogether: boolean;
/** If true, `web` restarts by itself, and beta would take over. */
let isGuarded: boolean;
/** Rows that `list` has besides OWN. */
let more: DomainRow[];
/** If set, a migration loses its link, and ends only when `cancel` rejects this. */
let linkLost: PromiseWithResolvers<never> | undefined;
/** The warnings with which `stop` answers. */
let warnings: string[];
let isBetaDrained: boolean;
/** If false, the daemon's plan for the drain lacks the domains. */
let isPlanned: boolean;

const record: DomainRecord = {
  id: domainRow.id,
  name: "web",
  hypervisor: "wasm",
  memoryBytes: 1,
  config: "{}",
  vbds: [],
  generation: domainRow.generation,
  owner: SELF,
  state: "running",
  createdAt: 0,
};

function nameOf(domain: string): string {
  return [...OWN, ...more].find(({ id }) => id === domain)!.name;
}

beforeEach(async () => {
  moveTogether = false;
  endTogether = false;
  isGuarded = false;
  isBetaDrained = false;
  isPlanned = true;
  [more, linkLost, warnings] = [[], undefined, []];
  whenStopped = () => undefined;
  bothWait = Promise.withResolvers();
  asked = [];
  shown = [];
  refusals = new Map();
  const act = (what: string, id: string) => {
    asked.push(`${what} ${id}`);
    const refusal = refusals.get(`${what} ${id}`);
    if (refusal !== undefined) throw refusal;
    return { domain: id, name: id, state: "running" as const };
  };
  let notes: DrainNotes | undefined;
  daemon = await startTestDaemon({
    info: () => ({
      host: SELF,
      hostName: "alpha",
      version: "1",
      protocolVersion: 1,
      pid: 1,
      startedAt: "",
      dataDir: daemon.folder,
      addresses: [],
      hypervisors: [],
      domains: 4,
    }),
    list: () =>
      [...OWN, ...more].map((row) =>
        isGuarded && row === domainRow ? { ...row, restart: readyRestart } : row,
      ),
    stop: async ({ domain, drain }) => {
      const done = act("stop", domain);
      whenStopped(domain);
      // If a domain is stopped for a drain (which empties a host of its domains), a real daemon writes this note. So
      // write it here, too.
      if (drain) {
        notes ??= new DrainNotes(noteFile(), NO_LOG);
        await notes.add({ ...record, id: domain, name: nameOf(domain) });
      }
      if (asked.length === 2) bothWait.resolve();
      if (endTogether) await bothWait.promise;
      return { ...done, ...(warnings.length > 0 && { notes: warnings }) };
    },
    start: ({ domain }) => {
      // A daemon accepts a device with other data only for a VM without a note.
      if (domain === "id-of-dead") expect(noted()).toContain("dead");
      return act("start", domain);
    },
    hosts: () =>
      isBetaDrained ? [{ ...hostRows[1]!, maintenance: { since: "2026-01-02T03:04:05Z", by: "root" } }] : [],
    "away-from-home": () => more.filter(({ host, home }) => home !== undefined && host !== SELF),
    // A domain that is looked at still migrates at the first time, and has arrived at the second.
    show: ({ domain }) => {
      const isMoving = ["id-of-mail", "id-of-db"].includes(domain) && !shown.includes(domain);
      shown.push(domain);
      const there = { ...domainDetail, id: domain, host: "12D3KooWBeta", hostName: "beta" };
      return isMoving ? { ...there, migration: progress } : there;
    },
    cancel: ({ domain }) => {
      linkLost?.reject(new NodeError("MIGRATION_CANCELLED", { domain, host: "alpha", reason: "asked" }));
      refusals.delete(`stop ${domain}`);
      return { domain, name: nameOf(domain), migration: "m-1", hostName: "alpha" };
    },
    maintenance: () => ({}),
    "drain-plan": ({ domains = [], without = [] }) => {
      const to = ["beta", "gamma"]
        .map((hostName) => ({ host: `id-${hostName}`, hostName }))
        .find(({ host }) => !without.includes(host))!;
      return {
        domains: isPlanned
          ? domains.map((domain) => ({ domain, name: nameOf(domain), bytes: 0, to }) as PlannedMove)
          : [],
      };
    },
    plan: () => {
      return ["unfit", "beta", "gamma"].map((hostName, index) => ({
        host: `id-${hostName}`,
        hostName,
        reachable: true,
        vbds: [],
        bytes: index,
        ...(hostName === "unfit" && { differences: [{ text: "its processor lacks avx2", isFatal: true }] }),
      }));
    },
    migrate: async ({ domain, to, options }, { emit }) => {
      act(`migrate to ${to}`, domain);
      if (options?.ifBusy?.includes("restart"))
        return { wasRestarted: true, bootNotes: ["failover is not on again"] } as never;
      if (linkLost !== undefined) {
        emit({ ...progress, connected: false });
        await linkLost.promise;
      }
      if (moveTogether && asked.length === 2) bothWait.resolve();
      if (moveTogether) await bothWait.promise;
      return {} as never;
    },
  });
});
afterEach(() => daemon[Symbol.asyncDispose]());

function noteFile(): string {
  return join(daemon.folder, "drained.json");
}

function noted(): string[] {
  const notes = JSON.parse(readFileSync(noteFile(), "utf8")) as { name: string }[];
  return notes.map(({ name }) => name);
}

describe("with `sojourn drain`", () => {
  test("`drain --if-busy restart` says which domains were restarted", async () => {
    const { code, stdout, stderr } = await runSojourn(
      ["drain", "--to", "beta", "--if-busy", "restart"],
      daemon,
    );
    expect(code).toBe(0);
    expect(stdout + stderr).toContain("and was restarted; failover is not on again");
  });

  test("`drain` stops the running domains of this host, and no other's, and notes them for `undrain`", async () => {
    const { code, stdout } = await runSojourn(["drain"], daemon);
    expect(asked).toEqual([`stop ${domainRow.id}`, "stop id-of-mail"]);
    expect({ code, stdout }).toEqual({ code: 0, stdout: "stopped web\nstopped mail\n" });
    expect(noted()).toEqual(["web", "mail"]);
  });

  test("`drain` moves a domain that restarts by itself to the host that would take over, unless another is named", async () => {
    isGuarded = true;
    expect(await runSojourn(["drain"], daemon)).toMatchObject({
      code: 0,
      stdout: "moved   web\nstopped mail\n",
    });
    expect(asked.toSorted()).toEqual([`migrate to beta ${domainRow.id}`, "stop id-of-mail"]);
    expect(noted()).toEqual(["mail"]);
    await runSojourn(["drain", "--to", "gamma"], daemon);
    expect(asked).toContain(`migrate to gamma ${domainRow.id}`);
  });

  test.each([
    new NodeError("DESTINATION_FULL", { host: "beta", neededBytes: 2, freeBytes: 1 }),
    new NodeError("HOST_UNKNOWN", { query: "beta" }),
  ])("`drain` shuts a domain that restarts by itself down if it cannot move ($code)", async (refusal) => {
    isGuarded = true;
    refusals.set(`migrate to beta ${domainRow.id}`, refusal);
    const stdout = `stopped web: ${refusal.message}\nstopped mail\n`;
    expect(await runSojourn(["drain"], daemon)).toMatchObject({ code: 0, stdout });
    expect(noted().toSorted()).toEqual(["mail", "web"]);
  });

  test("`drain --to` moves the domains that the other host can take, and stops the rest", async () => {
    const full = new NodeError("DESTINATION_FULL", { host: "beta", neededBytes: 2, freeBytes: 1 });
    refusals.set("migrate to beta id-of-mail", full);
    const { code, stdout } = await runSojourn(["drain", "--to", "beta"], daemon);
    expect(stdout).toBe("moved   web\nstopped mail: beta needs 2B, and has 1B to spare\n");
    expect(code).toBe(0);
    expect(noted()).toEqual(["mail"]);
  });

  test("`drain --all` also moves the domains that are off, and those that it has to shut down first", async () => {
    const full = new NodeError("DESTINATION_MEMORY", {
      host: "beta",
      neededBytes: 2,
      freeBytes: 1,
      reservedBytes: 0,
    });
    refusals.set("migrate to beta id-of-mail", full);
    refusals.set("migrate to beta id-of-dead", full);
    whenStopped = (id) => void refusals.delete(`migrate to beta ${id}`);
    const { code, stdout } = await runSojourn(["drain", "--all", "--to", "beta"], daemon);
    expect(stdout).toMatch(
      /^moved {3}web\nmoved {3}mail: it was shut down, and stays off, because it could not move .*\nmoved {3}old\nfailed {2}dead: /,
    );
    expect(code).toBe(1);
    expect(asked.filter((what) => what.startsWith("stop"))).toEqual(["stop id-of-mail"]);
    expect((await runSojourn(["drain", "--all"], daemon)).code).toBe(2);
  });

  test.each(["--dry-run", "--all-or-none"])(
    "`drain %s` at a shutdown of the host leaves no VM running",
    async (option) => {
      refusals.set("migrate to beta id-of-mail", new NodeError("HOST_UNFIT", { host: "beta", reasons: [] }));
      await runSojourn(["drain", "--to", "beta", option], {
        socketPath: daemon.socketPath,
        env: { SERVICE_RESULT: "success" },
      });
      expect(asked).toContain("stop id-of-mail");
    },
  );

  test("`drain --to` requests all migrations at once", async () => {
    moveTogether = true;
    const { stdout } = await runSojourn(["drain", "--to", "beta"], daemon);
    expect(stdout).toBe("moved   web\nmoved   mail\n");
  });

  test("`drain --to` ends no domain if the daemon does not know the host, unless the host is being shut down", async () => {
    for (const id of [domainRow.id, "id-of-mail"])
      refusals.set(`migrate to betta ${id}`, new NodeError("HOST_UNKNOWN", { query: "betta" }));
    const { code, stdout } = await runSojourn(["drain", "--to", "betta"], daemon);
    expect(stdout).toBe('failed  web: no host is called "betta"\nfailed  mail: no host is called "betta"\n');
    expect(code).toBe(1);
    expect(asked.filter((what) => what.startsWith("stop"))).toEqual([]);
    const env = { SERVICE_RESULT: "success" };
    const atShutdown = await runSojourn(["drain", "--to", "betta"], { ...daemon, env });
    expect(atShutdown.stdout).toMatch(/^stopped web: .*\nstopped mail: /);
  });

  test("a second `drain --to` takes a domain for moved that has arrived meanwhile, and waits for one that still moves", async () => {
    refusals.set(
      `migrate to beta ${domainRow.id}`,
      new NodeError("DOMAIN_ELSEWHERE", { domain: "web", host: "beta" }),
    );
    refusals.set(
      "migrate to beta id-of-mail",
      new NodeError("MIGRATION_BUSY", { domain: "mail", migration: "m-1" }),
    );
    const { code, stdout } = await runSojourn(["drain", "--to", "beta"], daemon);
    expect({ code, stdout }).toEqual({ code: 0, stdout: "moved   web\nmoved   mail\n" });
    expect(asked.filter((what) => what.startsWith("stop"))).toEqual([]);
    expect(shown.filter((id) => id === "id-of-mail")).toHaveLength(2);
  });

  test("`drain` at a shutdown of the host cancels a migration that is under way, and ends the domain", async () => {
    refusals.set("stop id-of-mail", new NodeError("MIGRATION_BUSY", { domain: "mail", migration: "m-1" }));
    const person = await runSojourn(["drain"], daemon);
    expect(person).toMatchObject({
      code: 1,
      stdout: expect.stringContaining("failed  mail: mail is being migrated"),
    });
    const env = { SERVICE_RESULT: "success" };
    expect(await runSojourn(["drain"], { ...daemon, env })).toMatchObject({
      code: 0,
      stdout: "stopped web\nstopped mail\n",
    });
  });

  test.each([false, true])(
    "`drain --nearest` tries the next host if the nearest one has no room (planned: %s)",
    async (planned) => {
      isPlanned = planned;
      refusals.set(
        "migrate to id-beta id-of-mail",
        new NodeError("DESTINATION_FULL", { host: "beta", neededBytes: 2, freeBytes: 1 }),
      );
      const { stdout } = await runSojourn(["drain", "--nearest"], daemon);
      expect(stdout).toBe("moved   web\nmoved   mail\n");
      expect(asked).toEqual([
        `migrate to id-beta ${domainRow.id}`,
        "migrate to id-beta id-of-mail",
        "migrate to id-gamma id-of-mail",
      ]);
      expect((await runSojourn(["drain", "--nearest", "--to", "beta"], daemon)).code).toBe(2);
    },
  );

  test("`drain` shuts the domains down side by side, so that the last one is not late at the host's shutdown", async () => {
    endTogether = true;
    const { stdout } = await runSojourn(["drain"], daemon);
    expect(stdout).toBe("stopped web\nstopped mail\n");
  });

  test("`drain` goes on after a domain that does not stop, and fails at the end", async () => {
    refusals.set(
      `stop ${domainRow.id}`,
      new NodeError("HYPERVISOR_FAILED", { reason: "it does not listen" }),
    );
    const { code, stdout } = await runSojourn(["drain"], daemon);
    expect(code).toBe(1);
    expect(stdout).toContain("stopped mail\n");
  });

  test("`drain --to` leaves a VM running whose migration was cancelled by hand", async () => {
    const facts = { domain: "web", host: "alpha", reason: "asked" };
    refusals.set(`migrate to beta ${domainRow.id}`, new NodeError("MIGRATION_CANCELLED", facts));
    const { code, stdout } = await runSojourn(["drain", "--to", "beta"], daemon);
    expect({ code, stdout }).toEqual({ code: 1, stdout: expect.stringContaining("failed  web: ") });
    expect(asked).not.toContain(`stop ${domainRow.id}`);
  });

  test("`drain --to` leaves a VM running that a destination in maintenance refuses", async () => {
    const facts = { host: "beta", reasons: ["it is shutting down"] };
    refusals.set(`migrate to beta ${domainRow.id}`, new NodeError("HOST_UNFIT", facts));
    isBetaDrained = true;
    expect((await runSojourn(["drain", "--to", "beta"], daemon)).code).toBe(1);
    expect(asked).not.toContain(`stop ${domainRow.id}`);
  });

  test("`drain` cancels the move of a VM with failover whose destination has gone, and shuts the VM down", async () => {
    isGuarded = true;
    linkLost = Promise.withResolvers();
    const { code, stdout } = await runSojourn(["drain"], daemon);
    expect(stdout).toMatch(
      /^stopped web: beta cannot be reached \(the link was down for 3 s, .*\nstopped mail\n$/,
    );
    expect(code).toBe(0);
  });

  test("`drain` at a shutdown of the host stops a VM that has arrived meanwhile, and does not pass it on", async () => {
    whenStopped = () => void (more = [{ ...domainRow, id: "id-of-db", name: "db", restart: readyRestart }]);
    const { code, stdout } = await runSojourn(["drain"], { ...daemon, env: { SERVICE_RESULT: "success" } });
    expect(stdout).toBe(
      "stopped web\nstopped mail\nstopped db: it arrived while this host was shutting down\n",
    );
    expect(code).toBe(0);
  });

  test.each(["unknown", "undecided", "incoming"] as const)(
    "`drain` fails if a VM is %s, and names it",
    async (state) => {
      more = [{ ...domainRow, id: "id-of-db", name: "db", state }];
      expect(await runSojourn(["drain"], daemon)).toMatchObject({
        code: 1,
        stdout: expect.stringContaining("failed  db: "),
      });
    },
  );

  test("`drain` says if a VM was not shut down in order, and passes the daemon's warnings on", async () => {
    refusals.set("stop id-of-mail", new NodeError("DOMAIN_DESTROYED", { domain: "mail" }));
    warnings = ["another host may still restart it"];
    expect((await runSojourn(["drain"], daemon)).stdout).toBe(
      "stopped web: another host may still restart it\n" +
        "stopped mail: another command powered it off; `undrain` does not start it\n",
    );
  });

  test("`drain` waits for a VM that has left and still fetches blocks from this host", async () => {
    const migration = { ...progress, phase: "post-copy", fromName: "alpha" };
    more = [{ ...domainRow, id: "id-of-db", name: "db", host: "12D3KooWBeta", hostName: "beta", migration }];
    expect((await runSojourn(["drain"], daemon)).stdout).toBe("stopped web\nstopped mail\nmoved   db\n");
    expect(shown).toEqual(["id-of-db", "id-of-db"]);
  });
});

describe("with `sojourn undrain`", () => {
  test("`undrain` does not start a domain that has been on another host since it was drained", async () => {
    const notes = [{ domain: domainRow.id, name: "web", generation: domainRow.generation - 2 }];
    writeFileSync(noteFile(), JSON.stringify(notes));
    const { stdout } = await runSojourn(["undrain"], daemon);
    expect({ asked, stdout, noted: noted() }).toEqual({
      asked: [],
      stdout: "no VM is to be started\n",
      noted: [],
    });
  });

  test("a second `undrain --back` starts a VM that the first has fetched, but not started", async () => {
    const home = {
      host: SELF,
      hostName: "alpha",
      until: "2030-01-01T00:00:00.000Z",
      wasRunning: true,
    } as const;
    const db = { ...domainRow, id: "id-of-db", name: "db", state: "crashed" } as const;
    more = [{ ...db, host: "12D3KooWBeta", hostName: "beta", home }];
    refusals.set(`migrate to ${SELF} id-of-db`, new NodeError("USAGE", { reason: "no room" }));
    await runSojourn(["undrain", "--back"], daemon);
    expect(noted()).toEqual([]);
    refusals.clear();
    await runSojourn(["undrain", "--back"], daemon);
    expect((await runSojourn(["undrain"], daemon)).stdout).toBe("no VM is to be started\n");
    more = [{ ...db, generation: db.generation + 1 }];
    expect((await runSojourn(["undrain", "--back"], daemon)).stdout).toBe("started db\n");
  });

  test("`undrain` calls a domain that was renamed since the drain by its new name", async () => {
    writeFileSync(noteFile(), JSON.stringify([{ domain: domainRow.id, name: "shop" }]));
    expect((await runSojourn(["undrain"], daemon)).stdout).toBe("started web\n");
  });

  test("`undrain` starts the drained domains, except those that are on another host by now", async () => {
    await runSojourn(["drain"], daemon);
    refusals.set("start id-of-mail", new NodeError("DOMAIN_ELSEWHERE", { domain: "mail", host: "beta" }));
    const { code, stdout } = await runSojourn(["undrain"], daemon);
    expect({ code, stdout }).toEqual({ code: 0, stdout: "started web\nleft    mail: mail is on beta\n" });
    expect(noted()).toEqual([]);
  });

  test("`undrain` keeps the note of a domain that did not start; `--crashed` also starts crashed domains", async () => {
    writeFileSync(
      join(daemon.folder, "drained.json"),
      JSON.stringify([{ domain: "id-of-mail", name: "mail" }]),
    );
    refusals.set("start id-of-mail", new NodeError("HYPERVISOR_FAILED", { reason: "no memory" }));
    const { code } = await runSojourn(["undrain", "--crashed", "--wait", "1m"], daemon);
    expect(code).toBe(1);
    expect(asked).toEqual(["start id-of-mail", "start id-of-dead"]);
    expect(noted()).toEqual(["mail"]);
  });

  test("the systemd unit starts this host's domains at a boot, even if the words in its file cannot be used", async () => {
    await runSojourn(["drain"], daemon);
    asked = [];
    // systemd writes the id of the process that it starts into this variable.
    const script = 'SYSTEMD_EXEC_PID=$$ exec "$0" "$@"';
    const line = [script, process.execPath, EXECUTABLE, "undrain", "--wait", "1m", "beta", "# all of them"];
    const { stdout, stderr } = await promisify(execFile)("sh", ["-c", ...line], {
      env: { ...environmentOf(), SOJOURN_ADDR: daemon.socketPath },
    });
    expect(stdout).toBe("started web\nstarted mail\n");
    expect(stderr).toContain('UNDRAIN_OPTIONS="--crashed"');
    expect(asked).toEqual([`start ${domainRow.id}`, "start id-of-mail"]);
  });
});

test("a drain names a link that has been down for ten seconds, once for each loss", () => {
  const said: unknown[] = [];
  let atMs = 0;
  const vms = [
    { domain: domainRow.id, name: "web", outcome: "waiting", migration: progress.migration },
  ] as const;
  const see = namingLostLinks(() => vms, { nowMs: () => atMs, print: ({ remedy }) => said.push(remedy) });
  const counts = [false, false, false, false, true, false, false, false].map((connected) => {
    atMs += 6000;
    see({ ...progress, connected });
    return said.length;
  });
  expect(counts).toEqual([0, 0, 1, 1, 1, 1, 1, 2]);
  expect(said[0]).toContain("`sojourn cancel web`");
});
