/** Tests the list of a VM's jobs, and that the manual has their table. */

import { readFileSync } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { answerOf, JOBS, type JobKind } from "../../../../node/data/domains/job-table.ts";
import { Jobs } from "../../../../node/data/domains/jobs.ts";
import { KeyedLock } from "../../../../storage/queues.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const WEB = { id: "1", name: "web" };

function newJobs(): Jobs {
  return new Jobs({ hostName: "alpha", metadata: new MemoryMetadata() }, new KeyedLock());
}

test("architecture.md has the table; `vitest -u` writes it", async () => {
  const kinds = Object.keys(JOBS) as JobKind[];
  const rows = kinds.map((kind) => {
    const [ends, refusals, waits] = ["ends it", "is refused", "waits"].map((answer): string[] =>
      kinds.filter((other) => answerOf(kind, other) === answer),
    );
    if (JOBS[kind].locks) waits!.push("the lock");
    return `| ${[[`\`${kind}\``], ends!, refusals!, waits!].map((cell) => cell.join(", ")).join(" | ")} |\n`;
  });
  const head = "| a new job | ends | is refused by | waits for |\n| --- | --- | --- | --- |\n";
  const path = `${import.meta.dirname}/../../../../protocol/internals/architecture.md`;
  const [before, after] = readFileSync(path, "utf8").split(/\| a new job .*\n(?:\|.*\n)*/);
  await expect(before + head + rows.join("") + after).toMatchFileSnapshot(path);
});

test("a shutdown that has waited for the lock is refused if a migration has begun meanwhile", async () => {
  const jobs = newJobs();
  const departure = jobs.run(WEB, "switch", async () => {
    jobs.migrationOf = () => "m";
  });
  await expect(jobs.run(WEB, "shutdown", async () => {})).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  await departure;
  expect(jobs.list(["shutdown", "switch"])).toEqual([]);
});

test("a job that is being ended still gets the lock, and other VMs are left alone", async () => {
  const jobs = newJobs();
  const [reader, other] = [await jobs.begin(WEB, "export"), await jobs.begin({ id: "2" }, "export")];
  const steps: string[] = [];
  const change = jobs.run(WEB, "change", async () => steps.push("change"));
  await jobs.run(WEB, "survey", async () => steps.push("survey"));
  reader.finish();
  await change;
  expect([steps, reader.signal.aborted, other.signal.aborted]).toEqual([["survey", "change"], true, false]);
});

test("a second restore is refused until the first has finished", async () => {
  const jobs = newJobs();
  const first = await jobs.begin(WEB, "restore");
  await expect(jobs.begin(WEB, "restore")).rejects.toMatchObject({ code: "RESTORE_REFUSED" });
  first.finish();
  await jobs.begin(WEB, "restore");
});

test("a job waits for the last messages of a completed migration, but not for ever, nor for a moving VM", async () => {
  const metadata = new MemoryMetadata();
  const jobs = new Jobs({ hostName: "alpha", metadata }, new KeyedLock());
  const record = { phase: "handed-over", migration: "m", destination: "beta", generation: 1 } as const;
  await metadata.journal.put({ role: "source", domain: WEB.id, record });
  await expect(jobs.refuseUnsettled(WEB, 1)).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  jobs.migrationOf = () => "m";
  await expect(jobs.refuseUnsettled(WEB, Infinity)).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  jobs.migrationOf = () => undefined;
  const settled = jobs.refuseUnsettled(WEB);
  await setImmediate();
  await metadata.journal.remove("m");
  await expect(settled).resolves.toBeUndefined();
});
