/** Begins each job of a VM during each other one, by the calls that commands use, and pins what happens. */

import { existsSync, mkdirSync } from "node:fs";
import { expect, test, vi } from "vitest";
import { snapshotRunning } from "../../../../node/data/backup/own-snapshot.ts";
import type { Seeding } from "../../../../node/data/export/seeding.ts";
import { DomainRecovery } from "../../../../node/data/recovery/domain-recovery.ts";
import { PointReception } from "../../../../node/data/replicas/point-reception.ts";
import type { Replication } from "../../../../node/data/replication/replication.ts";
import { DomainService } from "../../../../node/data/services/domain-service.ts";
import { ID, type PointHost, TwoHosts } from "../replication/two-hosts.ts";

/** One host's services. With `isLockClosed`, work that asks for the VM's lock stays there, and so never ends. */
class Bench {
  readonly hosts: TwoHosts;
  readonly host: PointHost;
  readonly replication: Replication;
  readonly seeding: Seeding;
  readonly service: DomainService;
  readonly recovery: DomainRecovery;
  readonly over = Promise.withResolvers<never>();
  readonly cleanUps: (() => unknown)[] = [];
  isLockClosed = false;
  #atLock = Promise.withResolvers<void>();

  constructor(hosts: TwoHosts, host: PointHost) {
    this.hosts = hosts;
    this.host = host;
    mkdirSync(host.paths.runDir, { recursive: true });
    const { parts } = host;
    this.replication = parts.replication;
    this.seeding = parts.seeding;
    this.service = new DomainService({ ...parts, qemuExecutable: "" });
    this.recovery = new DomainRecovery(parts);
    // There is no guest.
    vi.spyOn(host.domains.hypervisor("wasm"), "status").mockResolvedValue({ state: "running" });
    this.over.promise.catch(() => undefined);
    const lock = host.domains.locks.domain;
    const run = lock.run.bind(lock);
    lock.run = (key, work) => {
      if (!this.isLockClosed) return run(key, work);
      this.#atLock.resolve();
      return this.over.promise;
    };
  }

  /** Resolves when the job has begun, or has asked for the closed lock. Rejects if it is refused. */
  admitted(job: Job): Promise<unknown> {
    this.#atLock = Promise.withResolvers();
    return Promise.race([this.#atLock.promise, job(this)]);
  }

  async stop(): Promise<void> {
    this.over.reject(new Error("the test is over"));
    for (const cleanUp of this.cleanUps) await cleanUp();
    await this.seeding.stop();
    await this.replication.stop();
    await this.hosts.stop();
  }
}

/** A job that lasts resolves when it has begun, with a function that tells whether it has been ended. */
type Job = (bench: Bench) => Promise<unknown>;

function until(isDone: () => unknown): Promise<unknown> {
  return vi.waitUntil(isDone, { interval: 1, timeout: 20_000 });
}

const LASTING: Record<string, Job> = {
  point: async ({ replication, isLockClosed, over }) => {
    const host = isLockClosed ? "gamma" : "beta";
    const bandwidth = [{ bytesPerSecond: 1 }];
    await replication.protect(ID, { host, name: host, everyMs: 3_600_000, bandwidth, isUnasked: true });
    const look = () => replication.look(ID).find((each) => each.host === host)!;
    await Promise.race([over.promise, until(() => look().leftBytes ?? look().problem)]);
    if (look().problem !== undefined) throw { code: "later" };
    return () => look()?.leftBytes === undefined;
  },
  backup: async ({ host, cleanUps }) => {
    const onEnd = vi.fn((): Promise<void> => snapshot.close());
    const domain = await host.domains.mine(ID);
    const snapshot = await snapshotRunning(host.parts, domain, { since: undefined, onEnd });
    cleanUps.push(snapshot.close);
    return () => onEnd.mock.calls.length > 0;
  },
  export: async ({ seeding, host }) => {
    const described = Promise.withResolvers<void>();
    const describe = host.domains.describe;
    host.domains.describe = (record) => {
      described.resolve();
      return describe(record);
    };
    const socket = await seeding.listen();
    await Promise.race([
      seeding.export(socket, { domain: ID, cluster: undefined, quiesce: false }),
      described.promise,
    ]);
    return () => !existsSync(socket);
  },
  reception: async ({ hosts }) => {
    const close = vi.spyOn(PointReception.prototype, "close").mockClear();
    const opened = Promise.withResolvers<void>();
    // The sender's first fault point comes after beta has accepted the point.
    hosts.alpha.steps.on = () => void opened.resolve();
    const sent = hosts.send({ bytesPerSecond: 1 });
    await Promise.race([sent, opened.promise]);
    return () => close.mock.calls.length > 0;
  },
  pin: async ({ hosts, cleanUps }) => {
    const onEnd = vi.fn(async () => undefined);
    const pinned = await hosts.points.pin(ID, { onEnd });
    cleanUps.push(() => pinned.release());
    return () => onEnd.mock.calls.length > 0;
  },
  rollback: ({ hosts, over }) =>
    new Promise((begun, refused) => {
      const work = (): Promise<never> => {
        begun(undefined);
        return over.promise;
      };
      hosts.points.fromWhole(ID, work).catch(refused);
    }),
  migration: async ({ host }) => {
    host.domains.jobs.migrationOf = () => "m";
  },
};

const COMMANDS: Record<string, Job> = {
  unprotect: ({ replication }) => replication.unprotect(ID, undefined),
  plan: ({ service }) => service.fitting(ID),
  stop: ({ service }) => service.halt(ID),
  destroy: ({ service }) => service.destroy(ID),
  resize: ({ service }) => service.resize(ID, { vbd: "root", sizeBytes: 1 << 20 }),
  set: ({ service }) => service.change({ domain: ID }),
  release: ({ service }) => service.release(ID),
  purge: ({ service }) => service.purge(ID),
  recover: ({ recovery }) => recovery.retire(ID),
};

async function answer(on: "alpha" | "beta", wanted: string, running: string): Promise<string> {
  const hosts = new TwoHosts();
  await hosts.start();
  if (on === "beta") await hosts.send();
  await hosts.write(0, 1, 1);
  const bench = new Bench(hosts, hosts[on]);
  try {
    bench.isLockClosed = running in COMMANDS;
    const hasEnded = await bench.admitted((LASTING[running] ?? COMMANDS[running])!);
    bench.isLockClosed = running !== "migration";
    return await bench.admitted((LASTING[wanted] ?? COMMANDS[wanted])!).then(
      () => (typeof hasEnded === "function" && hasEnded() ? "ends" : "-"),
      (error: Error & { code?: string }) => error.code ?? error.message,
    );
  } finally {
    await bench.stop();
  }
}

/** Returns a line for each wanted job. It lists the running jobs that the job ends, or that refuse it. */
async function answers(on: "alpha" | "beta", wanted: string[], running: string[]): Promise<string> {
  const lines = [];
  for (const job of wanted) {
    const found = [];
    // A second `stop` shares the first one's result, and a sender has one point at a time.
    for (const other of running.filter((each) => each !== job || !["stop", "reception"].includes(job)))
      found.push({ other, answer: await answer(on, job, other) });
    const groups = [...Map.groupBy(found, (each) => each.answer)].filter(([what]) => what !== "-");
    lines.push(
      `${job}: ${groups.map(([what, all]) => `${what} (${all.map(({ other }) => other).join(" ")})`).join(", ")}`,
    );
  }
  return lines.join("\n");
}

test("on the VM's host", async () => {
  const both = [
    "point",
    "backup",
    "export",
    "stop",
    "destroy",
    "resize",
    "set",
    "release",
    "purge",
    "recover",
  ];
  expect(
    await answers("alpha", [...both, "unprotect", "plan"], [...both, "migration"]),
  ).toMatchInlineSnapshot(`
    "point: later (stop destroy resize set release purge recover migration)
    backup: USAGE (stop destroy resize set release purge recover migration)
    export: COURIER_STOPPED (export stop destroy resize set release purge recover), MIGRATION_BUSY (migration)
    stop: ends (point backup export), MIGRATION_BUSY (migration)
    destroy: ends (point backup export), MIGRATION_BUSY (migration)
    resize: ends (point backup export), DOMAIN_STOPPING (stop), MIGRATION_BUSY (migration)
    set: ends (point backup export), DOMAIN_STOPPING (stop), MIGRATION_BUSY (migration)
    release: ends (point backup export), DOMAIN_STOPPING (stop), MIGRATION_BUSY (migration)
    purge: ends (point backup export), DOMAIN_STOPPING (stop), MIGRATION_BUSY (migration)
    recover: ends (point backup export)
    unprotect: ends (point)
    plan: DOMAIN_STOPPING (stop)"
  `);
});

test("on a replica's host", async () => {
  const both = ["reception", "pin", "rollback", "purge"];
  expect(await answers("beta", both, [...both, "recover", "migration"])).toMatchInlineSnapshot(`
    "reception: PEER_REFUSED (rollback purge migration)
    pin: USAGE (rollback purge migration)
    rollback: ends (reception pin)
    purge: ends (reception pin), MIGRATION_BUSY (migration)"
  `);
});
