import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate as nextTurn } from "node:timers/promises";
import { expect, onTestFinished, test } from "vitest";
import { StatusFile } from "../../../../node/hypervisors/libvirt/status-file.ts";

const BACKUP = "<job type='none' async='backup' flags='0x0'/>";
const blockJob = (state: string) =>
  `<blockjob name='backup-vda-libvirt-1-format' type='backup' state='${state}'>`;

test.each([
  { when: "no job runs", status: "<domstatus/>", waits: false },
  { when: "a backup has just begun", status: BACKUP, waits: true },
  { when: "a backup's targets are created", status: BACKUP + blockJob("new"), waits: true },
  { when: "a backup runs", status: BACKUP + blockJob("running"), waits: false },
  { when: "libvirt saves a new state", status: "", suffix: ".new", waits: true },
])("a command waits while $when: $waits", async ({ status, suffix = "", waits }) => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const path = join(folder, "web.xml");
  writeFileSync(path + suffix, status);
  const free = new StatusFile(path).untilNoBackupBegins();
  expect(await Promise.race([free.then(() => false), nextTurn(true)])).toBe(waits);
  rmSync(path + suffix);
  await free;
});
