/** OWNERSHIP.md §15.8: tests when a domain that migrates to this host may use an old copy here. */

import { execFileSync } from "node:child_process";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { doubtOfArrival } from "../../../../../node/control/recovery/custody-arrival.ts";
import { CustodyKeeper } from "../../../../../node/control/recovery/custody-keeper.ts";
import { type CopiesDeps, examineCopies } from "../../../../../node/data/domains/copies/copies.ts";
import { identified } from "../../../../../node/data/domains/disks/vbd-identity.ts";
import { ReceptionRoom } from "../../../../../node/data/transfer/reception-room.ts";
import type { Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";
import { withGate } from "../disks/gate/lone-gate.ts";

const ID = "3f2a0c11-0000-4000-8000-000000000001";
const SIZE_BYTES = 1 << 20;
const dataDir = mkdtempSync(join(tmpdir(), "sj-copies-"));
const paths = hostPaths(dataDir);
afterAll(() => rmSync(dataDir, { recursive: true }));

/**
 * Makes host A, which has handed the domain over to B and still has a copy at `path`. The domain now migrates to A,
 * and the source shows no certificate to prove that it has the domain.
 */
async function hostWith(path: string): Promise<CopiesDeps> {
  const metadata = new MemoryMetadata();
  const shape = { name: "root", sizeBytes: SIZE_BYTES };
  const facts = { name: "web", hypervisor: "wasm", memoryBytes: 1, config: "{}", createdAt: 0 };
  await metadata.journal.commit({
    domain: { ...facts, id: ID, vbds: [shape], generation: 2, owner: "B", state: "away" },
    vbds: [await identified({ ...shape, domain: ID, path, exportToken: "t" })],
    replicas: [{ domain: ID, host: "A", generation: 1, updatedAt: 0, state: "whole" }],
  });
  const asker = { ask: async () => [] as never, claims: async () => [] };
  const sign = () => new Uint8Array(64);
  const custody = new CustodyKeeper({ self: "A", metadata, asker, sign, log: NO_LOG });
  const deps = {
    self: "A",
    metadata,
    asker,
    custody,
    clock: systemClock,
    isMember: () => false,
    members: () => [],
  };
  const limits = { freeBytesMin: 1, checkMemory: true };
  return {
    ...withGate({ metadata, paths, self: "A" }),
    hostName: "alpha",
    control: {
      doubtOfArrival: (domain, source) => doubtOfArrival(deps, { domain, source }),
    },
    room: new ReceptionRoom({ hostName: "alpha", paths, limits }),
  };
}

function arrivalFrom(source: string): Parameters<typeof examineCopies>[1] {
  const vbds = [{ name: "root", sizeBytes: SIZE_BYTES }];
  const domain = { id: ID, name: "web", hypervisor: "wasm", memoryBytes: 1, config: "{}", vbds };
  return { domain, generation: 50, source, bytesNeeded: 0, isOff: false, hypervisor: {} as Hypervisor };
}

test("only the last owner is told of this host's copy, not a source that cannot prove its ownership", async () => {
  const path = paths.vbdFile(ID, "root");
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, Buffer.alloc(SIZE_BYTES));
  const host = await hostWith(path);
  expect(await examineCopies(host, arrivalFrom("M"))).toMatchObject({
    copies: [{ kind: "none" }],
    unprovedReason: "it shows no certificate",
  });
  expect((await examineCopies(host, arrivalFrom("B"))).copies).toMatchObject([{ kind: "replica" }]);
});

test("a source that cannot prove its ownership may not write to a device of this host", async ({ skip }) => {
  const image = join(dataDir, "image");
  writeFileSync(image, Buffer.alloc(SIZE_BYTES));
  let device = "";
  try {
    device = execFileSync("losetup", ["--find", "--show", image], { stdio: "pipe" }).toString().trim();
  } catch {
    skip("no loop devices");
  }
  try {
    const host = await hostWith(device);
    await expect(examineCopies(host, arrivalFrom("M"))).rejects.toMatchObject({ code: "OWNERSHIP_UNPROVED" });
    await examineCopies(host, arrivalFrom("B"));
  } finally {
    execFileSync("losetup", ["--detach", device]);
  }
});

test.each(["../../elsewhere", "$(run)", "-f", "a b"])(
  "a domain cannot arrive under the name %s",
  async (name) => {
    const host = await hostWith(paths.vbdFile(ID, "root"));
    const { domain, ...arrival } = arrivalFrom("B");
    const examined = examineCopies(host, { ...arrival, domain: { ...domain, name } });
    await expect(examined).rejects.toMatchObject({ code: "PEER_MISBEHAVED" });
  },
);

test("a domain is refused if this host has another one of its name, and the error says where to type what", async () => {
  const other = "7e0d9b11-0000-4000-8000-000000000002";
  const host = await hostWith(join(dataDir, "none"));
  const facts = { name: "web", hypervisor: "wasm", memoryBytes: 1, config: "{}", createdAt: 0, vbds: [] };
  const store = (generation: number, owner: string, state: "running" | "away") =>
    host.metadata.domains.put({ ...facts, id: other, generation, owner, state }, { sync: true });
  await store(1, "A", "running");
  await expect(examineCopies(host, arrivalFrom("B"))).rejects.toMatchObject({
    code: "DOMAIN_EXISTS",
    message: `alpha has another VM called "web", ${other}`,
    remedy: `\`sojourn set ${other} --name NEWNAME\` on alpha renames that one`,
  });
  // The domain was here before, and comes back beside an old copy of the other one. A third one is new here.
  await store(2, "C", "away");
  await examineCopies(host, arrivalFrom("B"));
  const third = arrivalFrom("B");
  const stranger = { ...third, domain: { ...third.domain, id: "11111111-0000-4000-8000-000000000003" } };
  await expect(examineCopies(host, stranger)).rejects.toMatchObject({
    code: "DOMAIN_EXISTS",
    remedy: expect.stringContaining("on alpha deletes that replica"),
  });
});
