/** A long migration begins with a point, and the operator sees one migration (POINTS.md §22.13). */

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { expect, it } from "vitest";
import type { HopReport, MigrateOptions } from "../../../../node/contract/api.ts";
import { SCHEDULES_MAX } from "../../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import type { RunningHost } from "../data-hosts.ts";
import { type DirectHosts, startDirectHosts } from "../direct-hosts.ts";

const BLOCKS = 1792;
const BYTES = BLOCKS * BLOCK_SIZE_BYTES;
/** The disk would take nearly four minutes. */
const SLOW = { bandwidthMaxBytesPerSecond: 32 << 10 };

async function filled(options?: Parameters<typeof startDirectHosts>[0]): Promise<DirectHosts> {
  const hosts = await startDirectHosts(options);
  hosts.write(0, BLOCKS);
  hosts.guest.drain();
  await hosts.attachment.harvest();
  hosts.leaveAtMost(8);
  return hosts;
}

type Begun = { isPoint: boolean; report: Promise<HopReport>; finish(): Promise<HopReport> };

/** Begins a slow migration, and resolves when its first blocks arrive. */
async function begin(
  { alpha, id }: DirectHosts,
  to: RunningHost,
  options: MigrateOptions = SLOW,
): Promise<Begun> {
  const arriving = Promise.withResolvers<boolean>();
  to.process.steps.on = (step) => {
    if (step === "destination-point-arriving") arriving.resolve(true);
    if (step === "destination-receiving") arriving.resolve(false);
    return undefined;
  };
  const report = alpha.migrate(id, to, options);
  report.catch(arriving.reject);
  const finish = async (): Promise<HopReport> => {
    await alpha.service.migrations.limitBandwidth(id, []);
    await report;
    expect((await to.disk(id)).equals(await alpha.disk(id))).toBe(true);
    return report;
  };
  return { isPoint: await arriving.promise, report, finish };
}

/** Installs hooks on the host, and returns a function that lists their calls. */
function hooksOn({ parts }: RunningHost, exitCode = 0): () => string {
  const folder = join(dirname(parts.paths.vbds), "hooks");
  const calls = join(dirname(folder), "calls");
  mkdirSync(folder, { recursive: true, mode: 0o755 });
  for (const name of ["pre-migrate", "failed"])
    writeFileSync(join(folder, name), `#!/bin/sh\necho ${name} >>${calls}\nexit ${exitCode}\n`, {
      mode: 0o755,
    });
  return () => readFileSync(calls, "utf8");
}

it("has one id, one progress, one call of its hook and one report, while other replicas get points", async () => {
  const hosts = await filled();
  const { alpha, beta, gamma, id, guest } = hosts;
  const calls = hooksOn(alpha);
  const { finish } = await begin(hosts, beta);
  await expect.poll(() => alpha.parts.migrations.summary(id)?.phase).toBe("pre-copy");
  const { migration, totalBytes } = alpha.parts.migrations.summary(id)!;
  expect(totalBytes).toBeGreaterThan(BYTES / 2);
  expect(guest.windows).toBe(0);
  await expect(alpha.migrate(id, gamma)).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  await alpha.service.replication.protect(id, { host: "gamma", name: "gamma" });
  await expect.poll(() => alpha.parts.replication.look(id)[0]?.point).toBeDefined();
  hosts.write(0);
  const report = await finish();
  expect(report).toMatchObject({
    migration,
    rung: "allocated",
    comparedBytes: 0,
    blocksChanged: BLOCKS,
    blocksResent: 1,
  });
  expect(report.diskBytesSent / BYTES).toBeCloseTo(1, 1);
  expect(calls()).toBe("pre-migrate\n");
});

it("counts compressed bytes against the bandwidth limit, as pre-copy does", async () => {
  const hosts = await filled();
  hosts.guest.write(0, 0, Buffer.alloc(BYTES, 7));
  hosts.guest.drain();
  // Uncompressed, this would outlast the test.
  const { isPoint, report } = await begin(hosts, hosts.beta);
  expect(isPoint).toBe(true);
  expect((await report).diskBytesSent).toBeLessThan(BYTES / 10);
});

it("can be cancelled, and begun again at once", async () => {
  const hosts = await filled();
  const calls = hooksOn(hosts.alpha);
  const { report } = await begin(hosts, hosts.beta);
  expect(await hosts.alpha.service.migrations.cancel(hosts.id)).toBeDefined();
  await expect(report).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
  await (await begin(hosts, hosts.gamma)).finish();
  await expect.poll(calls).toContain("failed");
});

it("sends nothing if the hook refuses", async () => {
  const hosts = await filled();
  hooksOn(hosts.alpha, 1);
  await expect(begin(hosts, hosts.beta)).rejects.toThrow("pre-migrate refused");
});

it("waits for a destination that restarts, and compares nothing", async () => {
  const hosts = await filled();
  const { finish } = await begin(hosts, hosts.beta);
  await hosts.beta.stop();
  await expect.poll(() => hosts.alpha.parts.migrations.summary(hosts.id)?.connected).toBe(false);
  await hosts.beta.start();
  expect(await finish()).toMatchObject({ rung: "allocated", comparedBytes: 0 });
});

it("ends when the VM is stopped", async () => {
  const hosts = await filled();
  const { report } = await begin(hosts, hosts.beta);
  await hosts.alpha.service.domains.halt(hosts.id);
  await expect(report).rejects.toMatchObject({ code: "MIGRATION_FAILED" });
});

it("a long way back begins with a point too", async () => {
  const hosts = await filled({ hasArrived: true });
  const { isPoint, finish } = await begin(hosts, hosts.gamma);
  expect(isPoint).toBe(true);
  expect(await finish()).toMatchObject({ rung: "bitmaps", comparedBytes: 0, blocksChanged: BLOCKS });
});

it.each<{ what: string; options?: MigrateOptions; prepare?(hosts: DirectHosts): Promise<unknown> }>([
  { what: "the link is fast", options: {} },
  { what: "it has a deadline", options: { withinSeconds: 1, bandwidthMaxBytesPerSecond: 128 << 10 } },
  {
    what: "the replica lacks little",
    prepare: ({ alpha, beta, id, write }) => alpha.protect(id, beta).then(() => write(0)),
  },
  {
    what: "the destination may find the blocks on another disk",
    prepare: async ({ alpha, beta }) => beta.migrate(await beta.create({ name: "db" }), alpha),
  },
  {
    what: "the destination has templates",
    prepare: async ({ alpha, beta, id }) => {
      await beta.stop();
      await beta.start({ settings: { migration: { templates: [await alpha.pathOf(id)] } } });
    },
  },
  {
    what: "older points would be dropped",
    prepare: async ({ alpha, beta, id, write, guest, attachment }) => {
      await alpha.protect(id, beta, { keep: 2 });
      write(0);
      await alpha.point(id);
      await alpha.parts.replication.unprotect(id, undefined);
      write(0, BLOCKS);
      guest.drain();
      await attachment.harvest();
    },
  },
  {
    what: "many hosts have had points",
    prepare: async ({ alpha, id }) => {
      for (let host = 0; host < SCHEDULES_MAX / 2; host++)
        await alpha.parts.metadata.replications.put({ domain: id, host: `host${host}` }, { sync: false });
    },
  },
  {
    what: "the destination takes no point",
    prepare: async ({ beta, id }) => {
      const job = await beta.parts.domains.jobs.begin({ id }, "import");
      job.signal.addEventListener("abort", job.finish);
    },
  },
])(
  "begins with pre-copy if $what",
  async ({ options = { bandwidthMaxBytesPerSecond: 128 << 10 }, prepare }) => {
    const hosts = await filled();
    await prepare?.(hosts);
    const { isPoint, finish } = await begin(hosts, hosts.beta, options);
    expect(isPoint).toBe(false);
    await finish();
  },
);
