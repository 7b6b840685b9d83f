/**
 * Tests `sojourn doctor` for Xen's dom0. Files in a folder, and prepared answers of programs, take the place of a
 * real host.
 */

import { execFileSync, spawnSync } from "node:child_process";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { basename, dirname, join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { examineDom0, examineDom0Memory, examineLvmFilter } from "../../../../node/cli/doctor/dom0.ts";
import type { Finding, Run } from "../../../../node/cli/doctor/finding.ts";
import { stepsToSetUp, takeSteps } from "../../../../node/cli/setup/host-entries.ts";
import { xenEntries } from "../../../../node/cli/setup/xen.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";

const UNITS = { program: ["/opt/sojourn"], dataDir: "/srv/sojourn" };
const hasLvm = isInstalled("lvmconfig");
const hasLoops = existsSync("/dev/loop-control") && spawnSync("losetup", ["--find"]).status === 0;

let root: string;
beforeEach(() => {
  root = `${mkdtempSync(join(tmpdir(), "sojourn-dom0-"))}/`;
});
afterEach(() => rmSync(root, { recursive: true }));

function put(path: string, text: string): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), text);
}

function answers(all: Record<string, string>): Run {
  return async (command) => all[command];
}

describe("when `doctor` checks dom0's memory", () => {
  test.each([
    ["is ok if it is fixed and autoballoon is off", "dom0_mem=2G,max:2G", 'autoballoon="off"\n', "ok"],
    ["is ok if it is fixed and autoballoon is not set", "dom0_mem=2G,max:2G", "", "ok"],
    ["is limited if it is not fixed and autoballoon is not set", "", '#autoballoon="off"\n', "limited"],
    ["is limited if it is fixed but autoballoon is on", "dom0_mem=2G", "autoballoon=1\n", "limited"],
    ["is limited if it is not fixed and autoballoon is off", "placeholder", 'autoballoon="off"\n', "limited"],
  ])("dom0's memory %s", async (_what, commandLine, settings, state) => {
    put("etc/xen/xl.conf", settings);
    const run = answers({ xl: `xen_version            : 4.17.5\nxen_commandline        : ${commandLine}\n` });
    const finding = await examineDom0Memory("xl", { run, root });
    expect(finding.state).toBe(state);
    if (state !== "ok") expect(finding.remedy).toMatch(/autoballoon="off".*dom0_mem=/);
  });

  test.each([
    ["1G", 930_000, "limited"],
    ["2G", 1_950_000, "ok"],
  ])("a dom0 of %s, with %i KiB, is %s", async (size, kib, state) => {
    put("proc/meminfo", `MemTotal:  ${kib} kB\n`);
    const run = answers({ xl: `xen_commandline : dom0_mem=${size}\n` });
    expect(await examineDom0Memory("xl", { run, root })).toMatchObject({ state });
  });
});

describe("when `doctor` checks LVM's filter", () => {
  /** Returns the result of the check for this configuration, as this machine's own LVM interprets it. */
  function examined(devices: string): Promise<Finding> {
    const run: Run = async (command, args) =>
      execFileSync(command, [...args, "--config", `devices { ${devices} }`], {
        encoding: "utf8",
        stdio: ["ignore", "pipe", "ignore"],
      });
    return examineLvmFilter({ run, root });
  }

  test.skipIf(!hasLvm)(
    "an LVM filter that lets guests' disks through is reported, with one that does not",
    async () => {
      const finding = await examined("use_devicesfile=0");
      expect(finding).toMatchObject({
        state: "limited",
        found: expect.stringContaining("/dev/mapper/sojourn-*"),
      });
      const [filter = ""] = /global_filter = \[.*?\]/.exec(finding.remedy ?? "") ?? [];
      expect(await examined(`use_devicesfile=0 ${filter}`)).toMatchObject({ state: "ok" });
    },
  );

  test.skipIf(!hasLvm)(
    "the first matching pattern of an LVM filter counts, and a devices file makes the filter needless",
    async () => {
      const some = 'use_devicesfile=0 filter=["a|^/dev/loop|", "a|^/dev/sd|", "r|.*|"]';
      expect((await examined(some)).found).toContain("(/dev/loop*)");
      // LVM ignores this setting if there is no devices file.
      expect(await examined("use_devicesfile=1")).toMatchObject({ state: "limited" });
      put("etc/lvm/devices/system.devices", "");
      expect(await examined("use_devicesfile=1")).toMatchObject({ state: "ok" });
    },
  );

  test.skipIf(!hasLvm)("an LVM filter that accepts a guest's disk by another name is reported", async () => {
    const rejected = '"r|^/dev/mapper/sojourn-|", "r|^/dev/nbd|", "r|^/dev/loop|"';
    const { found } = await examined(`use_devicesfile=0 global_filter=[ ${rejected}, "a|.*|" ]`);
    expect(found).toContain("(/dev/mapper/sojourn-*)");
  });

  test.skipIf(!hasLvm || !hasLoops)(
    "LVM itself says whether it sees a guest's disk that is here",
    async () => {
      // LVM overlooks devices of less than 2 MiB.
      writeFileSync(join(root, "disk"), Buffer.alloc(4 << 20));
      const losetup = (...args: string[]): string =>
        execFileSync("losetup", args, { encoding: "utf8" }).trim();
      const device = losetup("--find", "--show", join(root, "disk"));
      const alias = `${device}-of-${process.pid}`;
      try {
        symlinkSync("/sys", join(root, "sys"));
        put(`run/sojourn/loops/${basename(device)}`, "");
        const without = `use_devicesfile=0 filter=[ "r|^${device}$|", "a|.*|" ]`;
        expect((await examined("use_devicesfile=0")).found).toContain(`(${device})`);
        expect(await examined(without)).toMatchObject({ state: "ok" });
        symlinkSync(device, alias);
        expect((await examined(without)).found).toContain(`(${alias})`);
      } finally {
        rmSync(alias, { force: true });
        losetup("--detach", device);
      }
    },
  );

  test("an LVM filter is not needed on a host without LVM", async () => {
    expect(await examineLvmFilter({ run: answers({}) })).toMatchObject({ state: "ok" });
  });
});

describe("when `doctor` checks the files of `setup --xen`", () => {
  async function examined(): Promise<Finding> {
    put("proc/xen/capabilities", "control_d\n");
    const findings = await examineDom0(
      { xl: "xl", ...UNITS, program: ["sojourn"] },
      { run: answers({}), root },
    );
    return findings.find(({ what }) => what === "setup")!;
  }

  test("the files of `setup --xen` are ok wherever the program and the data folder are", async () => {
    takeSteps(
      stepsToSetUp(xenEntries({ program: ["/usr/bin/node", "/x/bin.js"], dataDir: "/data" }), root),
      root,
    );
    expect(await examined()).toMatchObject({ state: "ok" });
  });

  test("a file that an earlier version's `setup --xen` has written is named, with the remedy", async () => {
    takeSteps(stepsToSetUp(xenEntries(UNITS), root), root);
    const unit = "etc/systemd/system/sojourn-domains.service";
    put(unit, readFileSync(join(root, unit), "utf8").replace("ExecStart=-", "ExecStart="));
    expect(await examined()).toMatchObject({
      state: "limited",
      found: expect.stringContaining(`/${unit}: from an earlier version of Sojourn`),
      remedy: "`sojourn setup --xen --yes`",
    });
  });

  test("missing files of `setup --xen` are reported in dom0, and not on other hosts", async () => {
    expect(await examineDom0({ xl: "xl", ...UNITS }, { run: answers({}), root })).toEqual([]);
    expect(await examined()).toMatchObject({
      state: "limited",
      found: expect.stringContaining("57-sojourn.rules"),
    });
  });
});
