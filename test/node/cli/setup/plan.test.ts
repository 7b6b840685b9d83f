/** Tests which files `sojourn setup` installs and removes on different hosts, and what it leaves as it is. */

import {
  appendFileSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { examineService } from "../../../../node/cli/doctor/service.ts";
import { takeSteps } from "../../../../node/cli/setup/host-entries.ts";
import { planRemoval, planSetup } from "../../../../node/cli/setup/plan.ts";
import { clusterFile } from "../../../../node/config/data-folder.ts";
import { serviceDataFolder } from "../../../../node/config/service-folder.ts";
import { defaultDataDir } from "../../../../node/config/socket-path.ts";
import { runSojourn } from "../run-sojourn.ts";

const UNIT = { program: ["/usr/bin/sojourn"], dataDir: "/var/lib/sojourn" };
const DAEMON_UNIT = "etc/systemd/system/sojourn.service";
const DOMAINS_UNIT = "etc/systemd/system/sojourn-domains.service";

let root: string;
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "sojourn-plan-"));
});
afterEach(() => rmSync(root, { recursive: true }));

function put(path: string, text = ""): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), text);
}

function isThere(path: string): boolean {
  return existsSync(join(root, path));
}

async function setUp({
  forXen = false,
  ...unit
}: Partial<typeof UNIT> & { forXen?: boolean } = {}): Promise<string[]> {
  const steps = await planSetup({ ...UNIT, ...unit }, { root, forXen });
  takeSteps(steps, root);
  return steps.map(({ action, path }) => `${action} ${path.slice(1)}`);
}

describe("when `setup` prepares a host", () => {
  test("`setup --service` installs the systemd units on a host of QEMU, and Xen's files where Xen is", async () => {
    const args = ["setup", "--service", "--yes", "--root", root, "--program", "/usr/bin/sojourn"];
    expect((await runSojourn(args)).code).toBe(0);
    expect([isThere(DAEMON_UNIT), isThere(DOMAINS_UNIT), isThere("etc/xen")]).toEqual([true, true, false]);
    put("etc/xen/xl.conf");
    expect((await runSojourn(args)).code).toBe(0);
    expect(isThere("etc/xen/scripts/block-sojourn")).toBe(true);
  });

  test("`setup --service` suggests `init` or `join` only to a host that is in no cluster", async () => {
    const args = ["setup", "--service", "--yes", "--root", root, "--data-dir", UNIT.dataDir, "--program"];
    expect((await runSojourn([...args, "/usr/bin/sojourn"])).stdout).toContain("Next: `sojourn init`");
    put(clusterFile(UNIT.dataDir));
    const { stdout } = await runSojourn([...args, "/usr/local/bin/sojourn"]);
    expect(stdout).toMatch(/\nDone\. If the units do not run yet: `systemctl start [^`]+`\.\n$/);
  });

  test("systemd gives a shutdown more time while DRAIN_OPTIONS moves the domains, and only then", async () => {
    put("usr/lib/systemd/system/reboot.target", "[Unit]\nJobTimeoutSec=30min\n");
    put("usr/lib/systemd/system/soft-reboot.target", "[Unit]\nJobTimeoutSec=30min\n");
    put("usr/lib/systemd/system/halt.target", "[Unit]\n");
    const limits = ["reboot.target", "soft-reboot.target", "sojourn-domains.service"].map(
      (unit) => `etc/systemd/system/${unit}.d/10-sojourn.conf`,
    );
    await setUp();
    expect(limits.filter(isThere)).toEqual([]);
    put("etc/default/sojourn", 'DRAIN_OPTIONS="--to beta"\n');
    await setUp();
    expect(limits.filter(isThere)).toEqual(limits);
    // Without a limit of its own, the target would get one, at which systemd would give the shutdown up.
    expect(isThere("etc/systemd/system/halt.target.d")).toBe(false);
    expect(readFileSync(join(root, limits[0]!), "utf8")).toMatch(/^JobTimeoutSec=\d+h$/m);
    put("etc/default/sojourn", "");
    await setUp();
    expect(limits.filter(isThere)).toEqual([]);
    expect(await setUp()).toEqual([]);
  });

  test("`setup --undo` also removes what gives a shutdown more time", async () => {
    put("usr/lib/systemd/system/reboot.target", "[Unit]\nJobTimeoutSec=30min\n");
    put("etc/default/sojourn", "DRAIN_OPTIONS=--nearest\n");
    await setUp();
    takeSteps(planRemoval(UNIT, root), root);
    expect(isThere("etc/systemd/system/reboot.target.d")).toBe(false);
  });
});

describe("when a host has the Debian package", () => {
  const changed = (): string[] => [DAEMON_UNIT, DOMAINS_UNIT].filter(isThere);

  beforeEach(() => put("usr/lib/systemd/system/sojourn.service"));

  test("files that `setup` wrote before make room for the package's", async () => {
    rmSync(join(root, "usr"), { recursive: true });
    await setUp({ forXen: true, program: ["/usr/bin/node", "/opt/sojourn/dist/node/bin.js"] });
    put("usr/lib/systemd/system/sojourn.service");
    await setUp();
    expect(changed()).toEqual([]);
    expect(["etc/udev/rules.d/57-sojourn.rules", "etc/modules-load.d/sojourn.conf"].filter(isThere)).toEqual(
      [],
    );
    expect(isThere("etc/xen/scripts/block-sojourn")).toBe(true);
  });

  test("a unit that was changed with `systemctl edit --full` stays, and `doctor` names it", async () => {
    rmSync(join(root, "usr"), { recursive: true });
    await setUp();
    put("usr/lib/systemd/system/sojourn.service");
    appendFileSync(join(root, DAEMON_UNIT), "# Mine\n");
    await setUp();
    expect(changed()).toEqual([DAEMON_UNIT]);
    expect(await examineService(UNIT, root)).toEqual([
      expect.objectContaining({
        state: "limited",
        found: expect.stringContaining(`/${DAEMON_UNIT}: changed here`),
      }),
    ]);
  });

  test("the units for another data folder are kept up to date in /etc", async () => {
    const dataDir = "/srv/the 100% data";
    await setUp({ dataDir });
    expect(serviceDataFolder(root)).toBe(dataDir);
    expect(await setUp({ dataDir })).toEqual([]);
    put(DOMAINS_UNIT, "# Not Sojourn's\n");
    put("etc/xen/scripts/block-sojourn", "# Written by Sojourn; changes are overwritten.\n");
    expect(await setUp({ dataDir })).toEqual(["rewrite etc/xen/scripts/block-sojourn"]);
    const [finding] = await examineService(UNIT, root);
    expect(finding?.found).toContain(`/${DOMAINS_UNIT}: changed here`);
    expect(finding?.remedy).toMatch(/edit sojourn-domains.service`.* --data-dir '\/srv\/the 100% data'`$/);
  });

  test("a drop-in may name the data folder; root's commands then use it, and `setup` accepts no other", async () => {
    expect(serviceDataFolder(root)).toBe("/var/lib/sojourn");
    const text = "[Service]\nExecStart=\nExecStart=/usr/bin/sojourn up --existing-host --data-dir=/srv/s\n";
    put(`${DAEMON_UNIT}.d/override.conf`, text);
    expect(serviceDataFolder(root)).toBe("/srv/s");
    expect(defaultDataDir({}, root) === "/srv/s").toBe(process.getuid?.() === 0);
    await expect(setUp({ dataDir: "/srv/new" })).rejects.toThrow("override.conf starts the daemon with");
    put(`${DAEMON_UNIT}.d/override.conf`, text.replace("/srv/s", "/srv/s/"));
    expect(serviceDataFolder(root)).toBe("/srv/s");
    put(`${DAEMON_UNIT}.d/override.conf`, text.replace("/srv/s", "/srv/%H"));
    expect(serviceDataFolder(root)).toBe("/var/lib/sojourn");
  });
});

test("on a host with the package, `--undo` removes libvirt's hook, but not the units", async () => {
  const hook = "etc/libvirt/hooks/qemu.d/sojourn";
  const setup = (...words: string[]) => runSojourn(["setup", ...words, "--yes", "--root", root]);
  put("usr/lib/systemd/system/sojourn.service");
  await setup("--libvirt");
  expect((await setup("--service", "--libvirt", "--undo")).stderr).toContain("`apt remove sojourn`");
  expect(isThere(hook)).toBe(true);
  expect(await setup("--libvirt", "--undo")).toMatchObject({ code: 0 });
  expect(isThere(hook)).toBe(false);
});
