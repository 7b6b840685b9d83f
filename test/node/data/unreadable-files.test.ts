/** Tests that a file or folder that cannot be read is not taken for a missing one. */

import {
  existsSync,
  mkdirSync,
  promises,
  readdirSync,
  renameSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { basename, dirname, join } from "node:path";
import { expect, onTestFinished, test, vi } from "vitest";
import { removeDomain } from "../../../node/data/domains/copies/purge.ts";
import { heldStates } from "../../../node/data/replicas/copy-state.ts";
import { PendingRestores } from "../../../node/data/restore/pending-restores.ts";
import { nodeErrorOf } from "../../../node/errors/told-errors.ts";
import { entryOfMedium } from "../../../node/hypervisors/libvirt/drives.ts";
import { damagedLogBytes } from "../../../storage/metadata/log-seal.ts";
import { startHosts } from "./data-hosts.ts";

/** Makes each read of `path` fail, also for root, until the returned function is called. */
function makeUnreadable(path: string): () => void {
  const aside = join(dirname(dirname(path)), `aside-${basename(path)}`);
  renameSync(path, aside);
  symlinkSync(path, path);
  return () => renameSync(aside, path);
}

test("a purge that cannot list the VM's folder fails, and deletes no file that it has to spare", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  const spared = await beta.pathOf(id);
  const failure = Object.assign(new Error("too many open files"), { code: "EMFILE" });
  const readdir = vi.spyOn(promises, "readdir").mockRejectedValue(failure);
  const mend = (): void => {
    readdir.mockRestore();
    syncBuiltinESMExports();
  };
  onTestFinished(mend);
  syncBuiltinESMExports();
  await expect(removeDomain(beta.parts, id, [spared])).rejects.toBe(failure);
  mend();
  expect(await removeDomain(beta.parts, id, [spared])).toEqual([spared]);
  expect(existsSync(spared)).toBe(true);
});

test("an older point is lost if its undo log is missing, but not if that is unreadable", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta, { keep: 3 });
  await alpha.write(id, { block: 1, byte: 1 });
  await alpha.point(id);
  const folder = beta.parts.paths.domainFolder(id);
  const log = join(folder, readdirSync(folder).find((name) => name.includes(".undo-"))!);
  const mend = makeUnreadable(log);
  expect((await heldStates(beta.parts, id))?.older).toHaveLength(1);
  mend();
  rmSync(log);
  expect((await heldStates(beta.parts, id))?.older).toEqual([]);
});

test("unfinished restores, the journal's logs and a guest's CD do not count as absent when they are unreadable", async () => {
  const { alpha } = await startHosts();
  const { paths } = alpha.parts;
  const folder = join(paths.dataDir, "sealed");
  const log = join(folder, "000003.log");
  mkdirSync(folder);
  writeFileSync(join(folder, "SEAL"), "000003.log 4 1\n");
  expect(await damagedLogBytes(folder)).toBe(0);
  symlinkSync(log, log);
  await expect(damagedLogBytes(folder)).rejects.toMatchObject({ code: "ELOOP" });

  const medium = { isDisk: true } as Parameters<typeof entryOfMedium>[0];
  expect(await entryOfMedium(medium, log).catch(nodeErrorOf)).toMatchObject({ code: "FILE_UNUSABLE" });

  const restores = join(paths.dataDir, "restores");
  symlinkSync(restores, restores);
  await expect(new PendingRestores(alpha.parts).settleAll()).rejects.toMatchObject({ code: "ELOOP" });
});
