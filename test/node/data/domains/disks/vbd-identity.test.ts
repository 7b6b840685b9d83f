import { execFileSync } from "node:child_process";
import { chmodSync, mkdtempSync, renameSync, rmSync, statSync, utimesSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, it, onTestFinished } from "vitest";
import {
  changeOf,
  identified,
  wasWrittenBeforeStart,
} from "../../../../../node/data/domains/disks/vbd-identity.ts";
import { NOTING_LINES, timesBeforeStart } from "../../../../../node/hypervisors/libvirt/start-notes.ts";
import type { VbdRecord } from "../../../../../storage/metadata/records.ts";

it("a device is doubted after a reboot, but nobody is blamed unless its blocks differ", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-identity-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const path = join(folder, "volume");
  writeFileSync(path, Buffer.alloc(8192, 1));
  const vbd = await identified({ domain: "web", name: "vda", path, sizeBytes: 8192 } as VbdRecord);
  Object.assign(vbd.identity!, { taken: { bootId: "an earlier boot", sectors: 16 } });
  expect(await changeOf(vbd)).toMatch(/^its host was booted since/);
  writeFileSync(path, Buffer.alloc(8192, 2));
  expect(await changeOf(vbd)).toMatch(/^it was modified by someone else/);
});

describe("a file counts as written before libvirt's start", () => {
  const write = (path: string) => writeFileSync(path, Buffer.alloc(8192, 2));
  const replace = (path: string) => {
    write(`${path}.new`);
    renameSync(`${path}.new`, path);
  };
  const writeSecretly = (path: string) => {
    write(path);
    utimesSync(path, 1, 1);
  };
  /** Changes only the ctime, as libvirt's `chown` does. */
  const relabel = (path: string) => chmodSync(path, 0o600);
  const nothing = () => undefined;

  /** A closed disk. `start` runs the hook's lines for these files, as libvirt does. */
  async function closedDisk() {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-identity-"));
    onTestFinished(() => rmSync(folder, { recursive: true }));
    const path = join(folder, "disk");
    writeFileSync(path, Buffer.alloc(8192, 1));
    utimesSync(path, 1, 1);
    const identify = () => identified({ domain: "web", name: "vda", path, sizeBytes: 8192 } as VbdRecord);
    const vbd = await identify();
    // The kernel's clock for file times is coarse.
    do writeFileSync(`${path}.base`, "base");
    while (statSync(`${path}.base`, { bigint: true }).ctimeNs <= statSync(path, { bigint: true }).ctimeNs);
    const start = (file = path, hook = NOTING_LINES) => {
      const env = { ...process.env, uuid: "web", xml: `<source file='${file}'/>` };
      execFileSync("sh", ["-c", hook.replaceAll("/run/libvirt", folder), "hook", "web", "prepare"], {
        env,
      });
      return timesBeforeStart(folder, "web");
    };
    return { path, vbd, identify, start };
  }

  it.each([
    { what: "was overwritten", beforeStart: write, afterStart: nothing, isWritten: true },
    {
      what: "was overwritten, and the guest has written",
      beforeStart: write,
      afterStart: write,
      isWritten: true,
    },
    { what: "was replaced", beforeStart: replace, afterStart: nothing, isWritten: true },
    {
      what: "was overwritten with the same mtime",
      beforeStart: writeSecretly,
      afterStart: nothing,
      isWritten: true,
    },
    { what: "has had an earlier start", beforeStart: relabel, afterStart: relabel, isWritten: false },
    {
      what: "has had an earlier start, and the guest has written",
      beforeStart: relabel,
      afterStart: write,
      isWritten: false,
    },
    { what: "was written by the guest", beforeStart: nothing, afterStart: write, isWritten: false },
  ])("if it $what: $isWritten", async ({ beforeStart, afterStart, isWritten }) => {
    const { path, vbd, start } = await closedDisk();
    beforeStart(path);
    const times = await start();
    afterStart(path);
    expect(await wasWrittenBeforeStart(vbd, times)).toBe(isWritten);
  });

  it.each([
    { beforeStart: write, isWritten: true },
    { beforeStart: relabel, isWritten: false },
  ])("by the hook of 0.6.0, which notes no mtime: $isWritten", async ({ beforeStart, isWritten }) => {
    const { path, vbd, start } = await closedDisk();
    beforeStart(path);
    const times = await start(path, NOTING_LINES.replace(" %.9Y", ""));
    expect([times.size, await wasWrittenBeforeStart(vbd, times)]).toEqual([1, isWritten]);
  });

  it.each([
    ["an external snapshot", ".base"],
    ["a commit", ""],
  ])("unless the running guest has got it by %s", async (_what, suffix) => {
    const { path, identify, start } = await closedDisk();
    const times = await start(`${path}${suffix}`);
    utimesSync(path, 2, 2);
    const vbd = await identify();
    write(path);
    expect(await wasWrittenBeforeStart(vbd, times)).toBe(false);
  });
});
