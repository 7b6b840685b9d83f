/** Tests operations on domains and their disks between migrations, and requests that a host refuses. */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { link, open, readFile, rm, stat, symlink, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { Purged, VbdMap } from "../../node/contract/api.ts";
import { findOpenElsewhere } from "../../storage/files/file-identity.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { editConfig } from "../../testnet/harness/forming.ts";
import { guestFigures } from "../../testnet/harness/guest.ts";
import { isRunning, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { variants } from "../seeded.ts";
import {
  createDomain,
  expectUnharmed,
  FILL_BYTES,
  refusal,
  sojourn,
  sojournJson,
  VBD_BYTES,
  vbdPath,
} from "./hosts.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

describe("if another program writes to a vbd while its domain is off", () => {
  const TEXT = "somebody was here\n\n";
  let name: string;
  let file: string;
  let count = 0;

  /** Every test starts with a domain on alpha that was on beta before. So beta has a copy of it. */
  beforeEach(async () => {
    name = `web${count++}`;
    await createDomain(alpha, name, { workload: "idle" });
    await alpha.call("migrate", { domain: name, to: "beta" });
    await beta.call("migrate", { domain: name, to: "alpha" });
    file = await vbdPath(alpha, name);
  });
  afterEach(async () => {
    for (const host of [alpha, beta]) await host.call("destroy", { domain: name }).catch(() => undefined);
  });

  /** Writes to a place on the disk that the guest never uses. */
  async function writeTo(path: string): Promise<void> {
    const handle = await open(path, "r+");
    await handle.write(TEXT, VBD_BYTES - 4096);
    await handle.close();
  }

  async function endOf(path: string): Promise<string> {
    return (await readFile(path)).toString("latin1", VBD_BYTES - 4096, VBD_BYTES - 4096 + TEXT.length);
  }

  type End = [how: string, end: () => Promise<unknown>, begin?: "start" | "recover"];
  const ends: End[] = [
    ...variants<End>([
      [
        "was destroyed, twice",
        async () => {
          await alpha.call("destroy", { domain: name });
          await writeTo(file);
          await alpha.call("destroy", { domain: name });
        },
      ],
      ["was stopped", () => alpha.call("stop", { domain: name })],
    ]),
    ["died, and its daemon noticed nothing", () => killGuest(alpha)],
    ["died, and was recovered", () => killGuest(alpha), "recover"],
    [
      "died with its daemon",
      async () => {
        await alpha.kill9();
        await killGuest(alpha);
        await writeTo(file);
        await alpha.start();
      },
    ],
  ];
  test.each(ends)(
    "a vbd that another program wrote to is compared, and the change migrates: its domain %s",
    async (_how, end, begin = "start") => {
      await end();
      await writeTo(file);
      await alpha.call(begin, { domain: name });
      const [plan] = await alpha.call("plan", { domain: name });
      const report = await alpha.call("migrate", { domain: name, to: "beta" });
      expect(report.rung).toBe("hashes");
      expect(plan!.vbds[0]).toMatchObject({ rung: "hashes", reason: report.reason });
      expect(await endOf(await vbdPath(beta, name))).toBe(TEXT);
    },
  );

  test("a vbd that nobody wrote to is not compared, and `plan` does not leave its file open", async () => {
    for (const verb of ["stop", "destroy"] as const) {
      await alpha.call(verb, { domain: name });
      const [plan] = await alpha.call("plan", { domain: name });
      expect(plan!.vbds[0]).toMatchObject({ rung: "bitmaps" });
      expect(await findOpenElsewhere(file)).toEqual([]);
      await alpha.restart();
      await alpha.call("start", { domain: name });
    }
    expect(await alpha.call("migrate", { domain: name, to: "beta" })).toMatchObject({ rung: "bitmaps" });
  });
});

test("nbdinfo can read from the URI in `show` which blocks changed since a generation", async ({ skip }) => {
  const nbdinfo = promisify(execFile);
  if ((await nbdinfo("nbdinfo", ["--version"]).catch(() => undefined)) === undefined) {
    return skip("there is no nbdinfo here");
  }
  await createDomain(alpha, "changing");
  await alpha.call("migrate", { domain: "changing", to: "beta" });
  const { guest } = await beta.call("show", { domain: "changing" });
  await until("the guest writes here, too", async () => {
    const { writes } = await guestFigures(beta, "changing");
    return writes > Number(guest!.writes) + 10 ? true : undefined;
  });
  const { stdout: shown } = await sojourn(beta, "show", "changing");
  const uri = /nbd\+unix:\S+/.exec(shown)![0];
  const { stdout } = await nbdinfo("nbdinfo", ["--json", "--map=x-sojourn:generation/1", uri]);
  const extents = JSON.parse(stdout) as { length: number; type: number }[];
  const bytes = (wanted: number): number => {
    return extents.filter(({ type }) => type === wanted).reduce((sum, { length }) => sum + length, 0);
  };
  expect(bytes(0) + bytes(1)).toBe(VBD_BYTES);
  expect(bytes(1)).toBeGreaterThanOrEqual(4096);
  // The map shows what was written since generation 1, the domain's stay on its first host. The guest filled its disk
  // during that stay, so these blocks do not count as changed.
  expect(bytes(1)).toBeLessThan(FILL_BYTES);
  await beta.call("destroy", { domain: "changing" });
});

test("the map of a vbd shows in which generation each block was written, and how much each copy lacks", async () => {
  await createDomain(alpha, "mapped", { workload: "idle" });
  const first = await alpha.call("map", { domain: "mapped" });
  expect(first).toMatchObject({ vbd: "root", sizeBytes: VBD_BYTES, from: 0, to: VBD_BYTES, copies: [] });
  expect(lanesOf(first)).toEqual([
    [1, 1],
    [0, 0],
  ]);
  const written = first.lanes[0]!.bytes;
  expect(written).toBeGreaterThan(0);

  await alpha.call("migrate", { domain: "mapped", to: "beta" });
  const moved = await beta.call("map", { domain: "mapped", cells: 16 });
  expect(lanesOf(moved)).toEqual([
    [2, 2],
    [1, 1],
  ]);
  // The map takes the names of the hosts from the certificate of the move. The certificate is complete only when both
  // hosts have signed it, which is a moment after the move.
  const names = async () =>
    (await beta.call("map", { domain: "mapped" })).lanes.map(({ hostName }) => hostName);
  await expect.poll(names, { timeout: 30_000 }).toEqual(["beta", "alpha"]);
  expect(moved.lanes[0]!.bytes + moved.lanes[1]!.bytes).toBeGreaterThanOrEqual(written);
  expect(moved.copies).toEqual([{ hostName: "alpha", generation: 1, lacksBytes: moved.lanes[0]!.bytes }]);
  const cells = Buffer.from(moved.lanes[1]!.cells, "base64");
  expect(cells).toHaveLength(16);
  expect(cells.some((cell) => cell > 0)).toBe(true);

  const part = await beta.call("map", { domain: "mapped", vbd: "root", from: 4096, to: 12_288 });
  expect(part).toMatchObject({ from: 4096, to: 12_288, cellBytes: 4096 });
  await expect(beta.call("map", { domain: "mapped", vbd: "none" })).rejects.toMatchObject({
    code: "VBD_UNKNOWN",
  });
  // Alpha has only a copy, so it asks beta.
  expect(await alpha.call("map", { domain: "mapped", cells: 16 })).toMatchObject({
    seenBy: "beta",
    copies: moved.copies.map(({ hostName }) => ({ hostName })),
  });
  await beta.call("destroy", { domain: "mapped" });
});

function lanesOf({ lanes }: VbdMap): number[][] {
  return lanes.map(({ first, last }) => [first, last]);
}

test("a disk file belongs to one domain only, even if it is named by another path", async () => {
  const [first, second, alias] = ["first", "second", "alias"].map((name) => join(cluster.folder, name)) as [
    string,
    string,
    string,
  ];
  for (const path of [first, second]) await writeFile(path, Buffer.alloc(2 ** 20));
  await symlink(first, alias);
  const create = (name: string, path: string): Promise<unknown> => {
    const config = JSON.stringify({ workload: "idle", fillBytes: 0, touchedMemoryBytes: 2 ** 20 });
    const vbds = [{ name: "disk", path }];
    return alpha.call("create", { name, hypervisor: "wasm", memoryBytes: 2 ** 23, vbds, config });
  };
  await create("one", first);
  const { id } = await alpha.call("show", { domain: "one" });
  const isTaken = {
    code: "VBD_BUSY",
    message: expect.stringContaining("VM one"),
    remedy: expect.stringMatching(`destroy ${id} --purge.*deletes this file too`),
  };
  await expect(create("two", alias)).rejects.toMatchObject(isTaken);
  await alpha.call("destroy", { domain: "one" });
  // The domain `one` is stopped, but may be started at any time. So its file must not be given to another domain.
  await expect(create("two", alias)).rejects.toMatchObject(isTaken);
  await alpha.call("start", { domain: "one" });
  await create("two", second);
  await alpha.call("migrate", { domain: "one", to: "beta" });
  // Replace alpha's old copy of the domain `one` by a link to the disk of the domain `two`. A migration of `one` to
  // alpha must not overwrite the disk of `two`, so it gets a new file.
  await rm(first);
  await symlink(second, first);
  await beta.call("migrate", { domain: "one", to: "alpha" });
  expect(await vbdPath(alpha, "one")).toMatch(/vbds\/[0-9a-f-]+\/\w+\.raw$/);
  expect((await alpha.call("status", {})).wants).toContainEqual(
    expect.objectContaining({ code: "PATH_FOREIGN", domain: "one", says: expect.stringContaining(first) }),
  );
  await alpha.call("destroy", { domain: "one" });
  await alpha.call("destroy", { domain: "two" });
});

test("if two domains have the same file as a vbd, only one of them can run", async () => {
  for (const name of ["left", "right"]) {
    await createDomain(alpha, name, { workload: "idle" });
    await alpha.call("stop", { domain: name });
  }
  const [left, right] = [await vbdPath(alpha, "left"), await vbdPath(alpha, "right")];
  await rm(right);
  await link(left, right);
  await alpha.call("start", { domain: "left" });
  await expect(alpha.call("start", { domain: "right" })).rejects.toMatchObject({
    code: "VBD_BUSY",
    message: expect.stringContaining("VM left"),
  });
  await alpha.call("destroy", { domain: "left" });
  await alpha.call("start", { domain: "right" });
  await alpha.call("destroy", { domain: "right" });
});

describe("destroy --purge", () => {
  const exists = (host: ClusterHost, id: string): boolean => existsSync(join(host.dataDir, "vbds", id));

  test("destroy --purge deletes a domain and its copies on other hosts, and its name can be used again at once", async () => {
    const { id } = await createDomain(alpha, "old", { workload: "idle" });
    await alpha.call("migrate", { domain: "old", to: "beta" });
    await beta.call("migrate", { domain: "old", to: "alpha" });
    await refusal(alpha, ["destroy", "old", "--purge", "--only-copy"], "DOMAIN_STATE");
    await alpha.call("destroy", { domain: "old" });
    const error = await refusal(alpha, ["destroy", "old", "--purge"], "PURGE_REFUSED");
    expect(error.remedy).toContain("--only-copy");
    expect(exists(alpha, id)).toBe(true);

    const purged = await sojournJson<Purged>(alpha, "destroy", "old", "--purge", "--only-copy");
    expect(purged).toMatchObject({ domain: id, left: [], replicas: ["beta"] });
    expect(exists(alpha, id)).toBe(false);
    await refusal(alpha, ["start", "old"], "DOMAIN_UNKNOWN");
    await until("beta has heard of it", async () => {
      return (await beta.call("show", { domain: id })).state === "gone" ? true : undefined;
    });
    // The domain is on alpha, so beta must refuse to start it, on request as well as after a restart.
    await refusal(beta, ["start", "old"], "DOMAIN_ELSEWHERE");
    await beta.restart();
    expect(await beta.call("show", { domain: id })).toMatchObject({ state: "gone" });

    const again = await createDomain(alpha, "old", { workload: "idle" });
    await alpha.call("migrate", { domain: "old", to: "beta" });
    expect(await beta.call("show", { domain: "old" })).toMatchObject({ id: again.id, state: "running" });
    await refusal(beta, ["destroy", id, "--purge"], "PURGE_REFUSED");
    await beta.call("purge", { domain: id, onlyCopy: true });
    expect(exists(beta, id)).toBe(false);
    // Purge only the copy on alpha. The domain itself is on beta and must stay.
    await sojournJson(alpha, "destroy", "old", "--purge");
    expect(exists(alpha, again.id)).toBe(false);
    await expectUnharmed(beta, "old");
    await beta.call("destroy", { domain: "old" });
  });

  test("destroy --purge keeps a file that existed before the domain; the test guest changes it only if allowed", async () => {
    const path = join(cluster.folder, "own.img");
    const before = Buffer.alloc(2 ** 20, 7);
    await writeFile(path, before);
    const config = JSON.stringify({ workload: "diabolical", touchedMemoryBytes: 2 ** 20 });
    const request = { hypervisor: "wasm", memoryBytes: 2 ** 23, config };
    const guestDid = (what: string): Promise<void> =>
      until(`the guest's ${what}`, async () => {
        const { guest } = await alpha.call("show", { domain: "own" });
        return Number(guest?.[what]) > 0 ? true : undefined;
      }).then(() => undefined);

    const { notes } = await alpha.call("create", { ...request, name: "own", vbds: [{ name: "disk", path }] });
    expect(notes).toEqual([expect.stringContaining(path)]);
    await guestDid("imagePasses");
    await alpha.call("destroy", { domain: "own" });
    expect(await readFile(path)).toEqual(before);
    await alpha.call("purge", { domain: "own", onlyCopy: true });

    const vbds = [{ name: "disk", path, overwrite: true }];
    await alpha.call("create", { ...request, name: "own", vbds });
    await guestDid("bytesWritten");
    await alpha.call("destroy", { domain: "own" });
    expect(await readFile(path)).not.toEqual(before);
    expect(await alpha.call("purge", { domain: "own", onlyCopy: true })).toMatchObject({ left: [path] });
    expect((await stat(path)).size).toBe(2 ** 20);
  });
});

async function killGuest(host: ClusterHost): Promise<void> {
  const guests = processesOf(host.runDir).filter((pid) => !host.pids().includes(pid));
  expect(guests).toHaveLength(1);
  process.kill(guests[0]!, "SIGKILL");
  await until("the guest is gone", () => (isRunning(guests[0]!) ? undefined : true));
}

// This test is the last one, because it changes beta's settings.
test("a domain with more memory than wasm.memoryMaxBytes can be neither created nor received", async () => {
  await editConfig(beta, { wasm: { memoryMaxBytes: "4MiB" } });
  await beta.restart();
  await createDomain(alpha, "large");
  const error = await refusal(alpha, ["migrate", "large", "beta"], "MIGRATION_REFUSED");
  expect(error).toMatchObject({ detail: { cause: "DOMAIN_SPEC" } });
  expect(error.message).toContain("wasm.memoryMaxBytes");
  await expectUnharmed(alpha, "large");
  await expect(createDomain(beta, "large2")).rejects.toMatchObject({ code: "DOMAIN_SPEC", exitCode: 2 });
});
