/**
 * Tests the files and scripts of the Debian package without building it. testnet/labs/install/package-check.sh installs a real
 * one.
 */

import { execFileSync, spawnSync } from "node:child_process";
import {
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { unitEntries } from "../../node/cli/setup/systemd.ts";
import { ALLOW_ALL_WRITES } from "../../node/hypervisors/read-only-volumes.ts";
import { buildVersion } from "../../node/package/build-version.ts";
import { hostFiles } from "../../node/package/host-files.ts";
import { maintainerScripts, rpmScripts } from "../../node/package/maintainer-scripts.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";

test("the Debian package installs the files of `setup` in the folders for packages", () => {
  const { files, formerPaths } = hostFiles();
  const paths = files.map(({ path }) => path);
  expect(paths).toContain("/usr/lib/systemd/system/sojourn.service");
  expect(paths).toContain("/usr/lib/udev/rules.d/57-sojourn.rules");
  expect(paths.filter((path) => path.startsWith("/etc/"))).toEqual(["/etc/xen/scripts/block-sojourn"]);
  // If `sojourn setup` has written this unit to /etc, it must be removed: systemd would use it instead of the
  // package's unit.
  expect(formerPaths).toContain("/etc/systemd/system/sojourn.service");
  const unit = files.find(({ path }) => path.endsWith("/sojourn.service"))!;
  expect(unit.text).toContain("ExecStart=/usr/bin/sojourn up --data-dir /var/lib/sojourn");
});

test("the package's scripts are valid shell, and never stop the domains' unit while it is installed", () => {
  const scripts = maintainerScripts(hostFiles().formerPaths);
  for (const [name, text] of Object.entries(scripts)) {
    expect(() => execFileSync("sh", ["-n"], { input: text }), name).not.toThrow();
    // The scripts print texts for users. A shell would run whatever is between backticks in them.
    expect(text, name).not.toContain("`");
  }
  expect(scripts.postinst).not.toMatch(/restart.*sojourn-domains|stop.*sojourn-domains/);
  // Without it, no domain of Xen could start before the host's next boot.
  expect(scripts.postinst).toContain("systemctl restart systemd-modules-load.service");
});

test("clears every stop command of the domains' unit before the removal stops it, so that guests run on", () => {
  const unit = hostFiles().files.find(({ path }) => path.endsWith("/sojourn-domains.service"))!;
  const settings = [...unit.text.matchAll(/^(ExecStop\w*)=/gm)].map(([, setting]) => setting!);
  expect(settings).not.toEqual([]);
  const { prerm } = maintainerScripts(hostFiles().formerPaths);
  for (const setting of settings) expect(prerm).toContain(`\\n${setting}=\\n`);
});

test("the removal makes copies on logical volumes writable, with the command of the notes for a downgrade", () => {
  const notes = readFileSync(new URL("../../docs/upgrading.md", import.meta.url), "utf8");
  for (const text of [maintainerScripts([]).prerm, rpmScripts(hostFiles()).preun, notes])
    expect(text).toContain(ALLOW_ALL_WRITES);
});

test.each(["srv/new", 'srv/50% of $it\'s "new"', "var/lib/sojourn"])(
  "a purge undoes the networks of the service's data folder %s, and names that folder",
  (name) => {
    const root = mkdtempSync(join(tmpdir(), "sojourn-purge-"));
    onTestFinished(() => rmSync(root, { recursive: true }));
    const write = (path: string, text: string): void => {
      mkdirSync(dirname(join(root, path)), { recursive: true });
      writeFileSync(join(root, path), text, { mode: 0o755 });
    };
    const dataDir = join(root, name);
    const isPackaged = name === "var/lib/sojourn";
    for (const entry of isPackaged ? [] : unitEntries({ program: ["/usr/bin/sojourn"], dataDir }))
      if (entry.kind === "file") write(entry.path, entry.text);
    write(`${name}/config.json`, "{}");
    write(`${name}/networks/undo/office.sh`, "echo office is undone");
    write("bin/deb-systemd-helper", "#!/bin/sh\n");
    // The script gets the test's folder as its root, where no systemd runs.
    const { postrm } = maintainerScripts(hostFiles().formerPaths);
    const script = postrm.replaceAll(/\/(?:etc|var|run)\//g, `${root}$&`);
    const env = { PATH: `${root}/bin:${process.env.PATH}` };
    const sh = (...args: string[]): string => execFileSync("sh", ["-c", ...args], { env, encoding: "utf8" });
    const said = sh(script, "postrm", "purge");
    expect(said).toContain(`office is undone\n${dataDir} stays`);
    const [, word] = /sojourn setup --service --data-dir (.*)/.exec(said) ?? [];
    expect(word && sh(`printf %s ${word}`)).toBe(isPackaged ? undefined : dataDir);
    expect(existsSync(join(root, "etc/systemd/system/sojourn.service"))).toBe(false);
  },
);

const hasDpkg = isInstalled("dpkg");

test.skipIf(!hasDpkg || !isInstalled("git"))(
  "each build has a higher version than the one before, so that apt installs it",
  () => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-version-"));
    onTestFinished(() => rmSync(folder, { recursive: true }));
    const checkout = join(folder, "checkout");
    const git = (date: string, ...args: string[]): void => {
      const who = ["-c", "user.name=A", "-c", "user.email=a@localhost", "-C", checkout];
      const env = { ...process.env, GIT_COMMITTER_DATE: date, GIT_AUTHOR_DATE: date };
      execFileSync("git", [...who, ...args], { env });
    };
    const save = (text: string, time: string): void => {
      writeFileSync(join(checkout, "package.json"), text);
      utimesSync(join(checkout, "package.json"), new Date(time), new Date(time));
    };
    const versions = ["0.1.0"];
    const build = (from = checkout): void => void versions.push(buildVersion(from, "0.1.0"));
    execFileSync("git", ["init", "-q", checkout]);
    for (const text of ["one", "another"]) {
      // Both commits have the same time, as after a rebase.
      save(text, "2026-01-02T03:04:05Z");
      git("2026-01-02T03:04:05Z", "add", ".");
      git("2026-01-02T03:04:05Z", "commit", "-qm", text);
      build();
    }
    expect(versions).toEqual(["0.1.0", "0.1.0+20260102.030405.1", "0.1.0+20260102.030405.2"]);
    save("not committed", "2026-01-03T00:00:00Z");
    build();
    save("not committed, and changed again", "2026-01-04T00:00:00Z");
    build();
    // Sources without their history have the time of their newest file.
    cpSync(join(checkout, "package.json"), join(folder, "package.json"), { preserveTimestamps: true });
    build(folder);
    versions.push(buildVersion(checkout, "0.2.0-rc.1"), "0.2.0");
    for (const [index, version] of versions.slice(1).entries()) {
      const before = versions[index]!;
      const { status } = spawnSync("dpkg", ["--compare-versions", before, "lt", version]);
      expect(status, `${before} < ${version}`).toBe(0);
    }
  },
);
