/** Finds the files of guests. A guest is a process that has a file open, or only a state, as with Xen's kernel back end. */

import { type ChildProcess, execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import {
  closeSync,
  mkdtempSync,
  openSync,
  readFileSync,
  renameSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, onTestFinished, test } from "vitest";
import {
  type FilesOfDomain,
  GuestFiles,
  locate,
} from "../../../../../node/data/domains/disks/guest-files.ts";
import type { NodeError } from "../../../../../node/errors/errors.ts";
import type { DomainState, Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import { startTimeOf } from "../../../../../node/system/process-start.ts";
import { usedPath } from "../../../../../storage/files/held-file.ts";
import { mayMount } from "../../../../privileges.ts";

const hasLoopDevices = process.getuid?.() === 0 && spawnSync("losetup", ["--find"]).status === 0;

let folder: string;
let path: string;
let state: DomainState;
let guest: ChildProcess | undefined;
let domain: FilesOfDomain;

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sj-files-"));
  path = join(folder, "disk");
  state = "running";
  put("first");
  const hypervisor = { status: async () => ({ state }) } as unknown as Hypervisor;
  const record = { id: "id", name: "web", config: "" };
  domain = { record, hypervisor, paths: [path], notePath: join(folder, "note") };
});

afterEach(async () => {
  await endGuest();
  rmSync(folder, { recursive: true });
});

/** Puts a new file in the disk's place. */
function put(text: string): void {
  writeFileSync(`${path}.new`, text.padEnd(4096));
  renameSync(`${path}.new`, path);
}

function startGuest(): void {
  const fd = openSync(path, "r+");
  guest = spawn("sleep", ["600"], { stdio: [fd, "ignore", "ignore"] });
  closeSync(fd);
}

async function endGuest(): Promise<void> {
  if (guest?.kill()) await once(guest, "exit");
  guest = undefined;
}

async function open(): Promise<GuestFiles> {
  const files = new GuestFiles(domain, await locate(domain));
  onTestFinished(() => files.close());
  files.note();
  return files;
}

const wayTo = ({ held }: GuestFiles): string => usedPath({ path, held: held[0]! });
const textAt = (file: string): string => readFileSync(file, "latin1").trim();
const found = async (): Promise<string> => textAt(wayTo(await open()));

function loopOn(file: string): string {
  const device = execFileSync("losetup", ["--find", "--show", file], { encoding: "utf8" }).trim();
  onTestFinished(() => void execFileSync("losetup", ["--detach", device]));
  return device;
}

describe("a guest that Sojourn has started", () => {
  test("keeps its deleted file under the next daemon, and its successor gets the new one", async () => {
    (await open()).close();
    startGuest();
    put("next");
    expect(await found()).toBe("first");
    state = "shutoff";
    expect(await found()).toBe("next");
  });

  test("is never given another file if no process has its own open", async () => {
    (await open()).close();
    renameSync(path, `${path}.old`);
    put("next");
    await expect(open()).rejects.toMatchObject({ code: "VBD_REPLACED" });
    renameSync(`${path}.old`, path);
    expect(await found()).toBe("first");
  });

  test.skipIf(!mayMount())("is not told to boot from an older file if a mount hides its own", async () => {
    const files = await open();
    expect(files.hasDeleted).toBe(false);
    execFileSync("mount", ["-t", "tmpfs", "tmpfs", folder]);
    try {
      put("older");
      const [{ message, remedy }] = files.displacements as [NodeError];
      expect(message).toMatch(/mount.*may be older/);
      expect(remedy).toContain("sojourn migrate web HOST");
      expect(remedy).not.toMatch(/mv |sojourn start/);
      expect(files.hasDeleted).toBe(true);
    } finally {
      execFileSync("umount", [folder]);
    }
    renameSync(path, `${path}.old`);
    expect(files.hasDeleted).toBe(false);
  });

  test.skipIf(!hasLoopDevices)("can get a loop device on its deleted file", async () => {
    const files = await open();
    put("next");
    expect(textAt(loopOn(wayTo(files)))).toBe("first");
  });

  test.skipIf(!hasLoopDevices)("keeps its device if the link to that is retargeted", async () => {
    const first = loopOn(path);
    put("next");
    const next = loopOn(path);
    rmSync(path);
    symlinkSync(first, path);
    const files = await open();
    execFileSync("ln", ["-sfn", next, path]);
    expect(textAt(wayTo(files))).toBe("first");
    expect(files.displacements[0]?.remedy).toContain(`\`ln -sfn ${first} ${path}\``);
  });
});

describe("a guest that libvirt has started", () => {
  beforeEach(() => {
    const processOf = (): object | undefined =>
      guest && { pid: guest.pid, startTime: startTimeOf(guest.pid!) };
    Object.assign(domain.hypervisor, { manager: { processOf } });
  });

  test("takes the open disks with it when it ends", async () => {
    startGuest();
    const files = await open();
    expect(files.admit()).toBe(true);
    await endGuest();
    startGuest();
    expect(files.admit()).toBe(false);
  });

  test("is not admitted to disks that were opened on another file", async () => {
    const files = await open();
    put("next");
    startGuest();
    expect(files.admit()).toBe(false);
    expect(await found()).toBe("next");
  });

  test("is found on a file that was deleted before the daemon looked", async () => {
    startGuest();
    put("next");
    expect(await found()).toBe("first");
  });

  test("is found on a renamed file only if that was noted", async () => {
    startGuest();
    (await open()).close();
    renameSync(path, `${path}.old`);
    put("next");
    expect(await found()).toBe("first");
    rmSync(domain.notePath);
    await expect(open()).rejects.toMatchObject({ code: "VBD_REPLACED" });
  });
});

test("each replaced disk is named, not only the first", async () => {
  const second = join(folder, "second");
  writeFileSync(second, "");
  domain = { ...domain, paths: [path, second] };
  startGuest();
  const files = await open();
  for (const each of domain.paths) renameSync(each, `${each}.old`);
  expect(files.displacements).toMatchObject([{ detail: { path } }, { detail: { path: second } }]);
});
