import { execFileSync, spawnSync } from "node:child_process";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import {
  type HostEntry,
  stepsToSetUp,
  stepsToUndo,
  takeSteps,
} from "../../../../node/cli/setup/host-entries.ts";
import { xenEntries } from "../../../../node/cli/setup/xen.ts";
import { DEVICES_FOLDER } from "../../../../node/hypervisors/kernel/udev-rules.ts";
import { installBlockScript } from "../../../../node/hypervisors/xen/block-script.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { runSojourn } from "../run-sojourn.ts";

const DAEMON_UNIT = "etc/systemd/system/sojourn.service";
const PORT_UNIT = "etc/systemd/system/sojourn-port.service";
const DOMAINS_UNIT = "etc/systemd/system/sojourn-domains.service";
const SCRIPT = "etc/xen/scripts/block-sojourn";
const hasVerify = isInstalled("systemd-analyze");

let root: string;
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "sojourn-root-"));
});
afterEach(() => rmSync(root, { recursive: true }));

function entriesOf(options: Partial<Parameters<typeof xenEntries>[0]> = {}): HostEntry[] {
  return xenEntries({ program: ["/usr/local/bin/sojourn"], dataDir: "/var/lib/sojourn", ...options });
}

function setUp(entries = entriesOf()): void {
  takeSteps(stepsToSetUp(entries, root), root);
}

function textOf(path: string): string {
  return readFileSync(join(root, path), "utf8");
}

/** Returns the names of all files below the root, without folders. */
function filesThere(): string[] {
  const all = readdirSync(root, { recursive: true, withFileTypes: true });
  return all.filter((each) => !each.isDirectory()).map(({ name }) => name);
}

describe("when a Xen host is set up", () => {
  it("the block script is executable, and lies where xl looks for it", () => {
    setUp();
    expect(statSync(join(root, SCRIPT)).mode & 0o777).toBe(0o755);
    execFileSync("bash", ["-n", join(root, SCRIPT)]);
  });

  it("udev leaves the NBD devices of guests' disks alone", () => {
    setUp();
    // VbdDevice gives its devices identifiers such as `sojourn DOMAIN/VBD`. test/interop/udev.test.ts tests the rule for
    // loop devices with a real udev.
    expect(textOf("etc/udev/rules.d/57-sojourn.rules")).toMatch(
      /^SUBSYSTEM=="block", KERNEL=="nbd\[0-9\]\*", ATTR\{backend\}=="sojourn \*", .*DM_UDEV_DISABLE_OTHER_RULES_FLAG/m,
    );
  });

  it("udev leaves a guest's disk alone while pygrub reads it, and the disks of a host that is a guest itself as they are", () => {
    setUp();
    // The folder exists only where Sojourn runs domains of Xen.
    const condition = `KERNEL=="xvd*", TEST=="${DEVICES_FOLDER}", `;
    const rule = textOf("etc/udev/rules.d/57-sojourn.rules")
      .split("\n")
      .filter((line) => line.includes('KERNEL=="xvd'));
    expect(rule).toEqual([expect.stringContaining(condition)]);
    expect(rule[0]).toContain('ENV{DM_UDEV_DISABLE_OTHER_RULES_FLAG}="1"');
  });

  it("a second setup of a Xen host finds nothing left to do", () => {
    setUp();
    expect(stepsToSetUp(entriesOf(), root)).toEqual([]);
  });

  it("the setup of a Xen host with another program path rewrites only the systemd units", () => {
    setUp();
    const steps = stepsToSetUp(entriesOf({ program: ["/opt/sojourn/bin/sojourn"] }), root);
    expect(steps.map(({ action, path }) => [action, path])).toEqual([
      ["rewrite", `/${DAEMON_UNIT}`],
      ["rewrite", `/${DOMAINS_UNIT}`],
      ["rewrite", `/${PORT_UNIT}`],
    ]);
  });

  it.each([
    ["another program's file", () => writeFileSync(join(root, SCRIPT), "#!/bin/sh\n")],
    ["a symbolic link", () => symlinkSync("/dev/null", join(root, SCRIPT))],
    ["a folder", () => mkdirSync(join(root, SCRIPT))],
  ])("the setup of a Xen host changes nothing if %s is in the way, and the error names it", (_what, put) => {
    mkdirSync(join(root, "etc/xen/scripts"), { recursive: true });
    put();
    expect(() => setUp()).toThrow(/\/etc\/xen\/scripts\/block-sojourn: there already/);
    expect(existsSync(join(root, DAEMON_UNIT))).toBe(false);
  });

  it("the setup of a Xen host can be undone, and then only the files of others are left", () => {
    setUp();
    writeFileSync(join(root, "etc/xen/sojourn/web.cfg"), 'name = "web"\n');
    writeFileSync(join(root, "var/lib/sojourn/hooks/pre-migrate"), "#!/bin/sh\n");
    rmSync(join(root, SCRIPT));
    writeFileSync(join(root, SCRIPT), "#!/bin/sh\n# mine\n");
    const steps = stepsToUndo(entriesOf(), root);
    expect(steps.filter(({ action }) => action === "leave").map(({ path }) => path)).toEqual([
      "/var/lib/sojourn/hooks",
      "/var/lib/sojourn",
      "/etc/xen/sojourn",
      `/${SCRIPT}`,
    ]);
    takeSteps(steps, root);
    expect(filesThere().sort()).toEqual(["block-sojourn", "pre-migrate", "web.cfg"]);
  });
});

describe("in the systemd units of a Xen host", () => {
  it.skipIf(!hasVerify)(
    "Sojourn's systemd units pass `systemd-analyze verify`, even with special characters in their paths",
    () => {
      setUp(
        entriesOf({ program: [process.execPath, "/srv/a folder/100%/bin.js"], dataDir: "/srv/the data" }),
      );
      const { status, stderr } = spawnSync(
        "systemd-analyze",
        ["verify", "--man=no", join(root, DAEMON_UNIT), join(root, DOMAINS_UNIT), join(root, PORT_UNIT)],
        { encoding: "utf8" },
      );
      // systemd may complain about other units of this machine, but not about Sojourn's.
      expect(stderr.split("\n").filter((line) => line.includes("sojourn"))).toEqual([]);
      expect(status).toBe(0);
    },
  );

  it("Sojourn's systemd units stop the domains before the daemon, and the daemon before xendomains", () => {
    setUp();
    const unitsBefore = (path: string): string[] => /^After=(.*)$/m.exec(textOf(path))![1]!.split(" ");
    expect(unitsBefore(DOMAINS_UNIT)).toEqual(
      expect.arrayContaining(["sojourn.service", "zfs-volumes.target", "xendomains.service"]),
    );
    expect(unitsBefore(DAEMON_UNIT)).toContain("xendomains.service");
    expect(textOf(DAEMON_UNIT)).toMatch(/^After=blk-availability.service$/m);
    // A restart of the daemon must not stop the domains, so their unit must not depend on the daemon's in any of
    // these ways.
    expect(textOf(DOMAINS_UNIT)).not.toMatch(/^(?:Requires|BindsTo|PartOf)=/m);
  });

  it("Sojourn's systemd units stop the domains at a shutdown even if one of them did not start", () => {
    setUp();
    // This checks only the text. test/interop/systemd.test.ts tests it with a real systemd.
    expect(textOf(DOMAINS_UNIT)).toMatch(/^ExecStart=-.* undrain /m);
    expect(textOf(DOMAINS_UNIT)).toMatch(/^ExecStopPost=.* drain /m);
  });

  it("the daemon's systemd unit ends no guest with the daemon, and does not restart a daemon that has left", () => {
    setUp();
    expect(textOf(DAEMON_UNIT)).toMatch(/^KillMode=process$/m);
    // With `on-failure`, systemd does not start the daemon again after `sojourn leave`, which ends with exit code 0
    // (test/e2e/lifecycle.test.ts).
    expect(textOf(DAEMON_UNIT)).toMatch(/^Restart=on-failure$/m);
    expect(textOf(DAEMON_UNIT)).toMatch(/^OOMPolicy=continue$/m);
  });

  it("Sojourn's systemd units quote characters in a path that systemd would interpret", () => {
    setUp(entriesOf({ program: ["/srv/a b/$x", "50%"] }));
    expect(textOf(DAEMON_UNIT)).toContain(
      'ExecStart="/srv/a b/$$x" 50%% up --data-dir /var/lib/sojourn --existing-host\n',
    );
  });
});

describe("when the daemon itself installs the block script", () => {
  it("the block script is written, but not over a file that Sojourn did not write", () => {
    installBlockScript(root);
    expect(stepsToSetUp(entriesOf(), root).some(({ path }) => path === `/${SCRIPT}`)).toBe(true);
    writeFileSync(join(root, "block-sojourn"), "#!/bin/sh\n");
    expect(() => installBlockScript(root)).toThrow(/was not written by sojourn; move it out of the way/);
  });
});

describe("with `sojourn setup --xen`", () => {
  const args = (...more: string[]): string[] => {
    return [
      "setup",
      "--xen",
      "--root",
      root,
      "--program",
      "/usr/bin/sojourn",
      "--data-dir",
      "/var/lib/s",
      ...more,
    ];
  };

  it("`setup --xen` without `--yes` and a terminal shows what it would do, and does nothing", async () => {
    const { code, stdout } = await runSojourn(args());
    expect(code).toBe(0);
    expect(stdout).toContain(`  write    /${SCRIPT} `);
    expect(stdout).toContain("Nothing was done; --yes does it.");
    expect(filesThere()).toEqual([]);
  });

  it("`setup --xen --yes --json` sets the host up, and prints JSON", async () => {
    const { code, stdout } = await runSojourn(args("--yes", "--json"));
    expect(code).toBe(0);
    expect(JSON.parse(stdout)).toMatchObject({ done: true });
    expect(textOf(DAEMON_UNIT)).toContain(
      "ExecStart=/usr/bin/sojourn up --data-dir /var/lib/s --existing-host\n",
    );
  });

  it("`setup --xen --undo` removes nothing while domains are attached", async () => {
    setUp();
    mkdirSync(join(root, DEVICES_FOLDER, "3f2a"), { recursive: true });
    const { code, stderr } = await runSojourn(args("--undo", "--yes"));
    expect(code).toBe(1);
    expect(stderr).toMatch(/this host still has VMs: 3f2a.*\n.*remedy: `sojourn drain/);
    expect(existsSync(join(root, DAEMON_UNIT))).toBe(true);
  });

  it("`setup` without `--xen` fails, and the error names that option", async () => {
    const { code, stderr } = await runSojourn(["setup"]);
    expect({ code, said: stderr.includes("--xen") }).toEqual({ code: 2, said: true });
  });
});
