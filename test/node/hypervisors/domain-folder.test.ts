import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { DomainFolder, isAlive } from "../../../node/hypervisors/domain-folder.ts";

test.each([
  ["an empty log", "", ""],
  ["a short log", "one\r\n\ntwo\n", "one; two"],
  ["a long log", `${"x".repeat(1000)}\none\ntwo\n`, "one; two"],
  ["one long line", `${"x".repeat(1000)}\n`, "x".repeat(599)],
])("a hypervisor's last words are one line, which begins where a line did: %s", async (_, log, words) => {
  const runDir = await mkdtemp(join(tmpdir(), "sojourn-log-"));
  onTestFinished(() => rm(runDir, { recursive: true }));
  const folder = new DomainFolder({ runDir, id: "web" });
  await folder.create("web", {
    mode: "boot",
    spec: { id: "web", name: "web", memoryBytes: 0, config: "", vbds: [] },
  });
  await writeFile(folder.logPath, log);
  expect(await folder.lastWords()).toBe(words);
  await writeFile(folder.logPath, `früher\n${log}`);
  expect(await folder.lastWords(Buffer.byteLength("früher\n"))).toBe(words);
});

test("a process of an earlier boot has ended, even if another one has its pid and start time", async () => {
  const runDir = await mkdtemp(join(tmpdir(), "sojourn-boot-"));
  onTestFinished(() => rm(runDir, { recursive: true }));
  const folder = new DomainFolder({ runDir, id: "web" });
  await mkdir(folder.path);
  folder.writeProcess();
  const file = (await folder.process())!;
  const { bootId, ...ofEarlierRelease } = file;
  expect([file, ofEarlierRelease, { ...file, bootId: "earlier" }].map(isAlive)).toEqual([true, true, false]);
  expect(bootId).toBeDefined();
});
