/**
 * Tests which files the daemon refuses because another user may change them, and that it accepts what distributions
 * set up by default.
 */

import { chmod, chown, mkdir, mkdtemp, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { parseConfig } from "../../../node/config/config.ts";
import { refuseOpenKernels, warningsOfPrograms } from "../../../node/config/open-programs.ts";
import { checkPrivate, weaknessOf } from "../../../node/config/private-folder.ts";
import { runSojourn } from "../cli/run-sojourn.ts";

const ANNA = 54_321;
const isRoot = process.getuid?.() === 0;
let above: string;
let dataDir: string;

beforeEach(async () => {
  above = await mkdtemp(join(tmpdir(), "sojourn-guarded-"));
  dataDir = join(above, "data");
  await mkdir(join(dataDir, "hooks"), { recursive: true, mode: 0o755 });
  await chmod(dataDir, 0o755);
});
afterEach(() => rm(above, { recursive: true, force: true }));

test("a data folder that only its user can change is accepted, also under /tmp or before it exists", async () => {
  await checkPrivate(dataDir);
  await checkPrivate(join(above, "new", "data"));
});

test.each([
  ["the data folder", "", 0o777],
  ["the data folder, even with its sticky bit,", "", 0o1777],
  ["the hooks' folder", "hooks", 0o757],
  ["the journal's folder", "metadata", 0o777],
  ["the disks' folder", "vbds", 0o777],
  ["a hook", "hooks/pre-migrate", 0o777],
  ["config.json", "config.json", 0o666],
  ["the folder above the data folder", "..", 0o777],
])(
  "%s is refused if every user can change it, and the error names the command that mends it",
  async (_, name, mode) => {
    const path = join(dataDir, name);
    if (name.includes("/") || name.includes("json")) await writeFile(path, "");
    else await mkdir(path, { recursive: true });
    await chmod(path, mode);
    await expect(checkPrivate(dataDir)).rejects.toMatchObject({
      code: "FOLDER_UNGUARDED",
      message: expect.stringContaining(`${path} can be changed by every user`),
      remedy: expect.stringContaining(`\`chmod go-w ${path}\``),
    });
  },
);

test("a disk folder that every user can write to is accepted if its sticky bit protects the files", async () => {
  const vbds = join(dataDir, "vbds");
  await mkdir(vbds);
  await chmod(vbds, 0o1777);
  await checkPrivate(dataDir);
});

test("a symbolic link to the data folder is refused if others can change its target or its own folder", async () => {
  const link = join(above, "link");
  await symlink(dataDir, link);
  await checkPrivate(link);
  await chmod(dataDir, 0o777);
  expect(await weaknessOf(link)).toMatchObject({ path: dataDir });
  await chmod(dataDir, 0o755);
  const open = join(above, "open");
  await mkdir(open);
  await symlink(dataDir, join(open, "link"));
  await chmod(open, 0o777);
  expect(await weaknessOf(join(open, "link"))).toMatchObject({ path: open });
});

describe.skipIf(!isRoot)("as root", () => {
  test.each([
    ["the data folder", ""],
    ["the folder above the data folder", ".."],
    ["the hooks' folder", "hooks"],
  ])("%s is refused if it belongs to another user", async (_, name) => {
    const path = join(dataDir, name);
    await chown(path, ANNA, 0);
    expect(await weaknessOf(dataDir)).toEqual({
      path,
      reason: `belongs to uid ${ANNA}`,
      remedy: `\`chown root ${path}\``,
    });
  });

  test("a folder that its group can change is accepted if the group has no other members", async () => {
    for (const path of [above, dataDir]) {
      await chown(path, ANNA, ANNA);
      await chmod(path, 0o775);
    }
    expect(await weaknessOf(dataDir, ANNA)).toBeUndefined();
  });

  test("a folder that a group with other members can change is refused, and the error names the members", async () => {
    // Group 1 is `daemon`, which every distribution has. Its only member is the user of the same name.
    await chown(dataDir, 0, 1);
    await chmod(dataDir, 0o775);
    expect(await weaknessOf(dataDir)).toMatchObject({
      reason: expect.stringMatching(/^can be changed by \w+/),
      remedy: `\`chmod g-w ${dataDir}\``,
    });
  });
});

test("`sojourn up` refuses hooks and an HTTP key outside the data folder that every user can change", async () => {
  const config = join(dataDir, "config.json");
  const [hooks, key] = [join(above, "hooks"), join(above, "key.pem")];
  await mkdir(hooks);
  for (const path of [join(hooks, "pre-migrate"), key]) {
    await writeFile(path, "");
    await chmod(path, 0o666);
    const tls = { certificate: key, key };
    await writeFile(config, JSON.stringify(path === key ? { http: { tls } } : { hooks: { folder: hooks } }));
    const { code, stderr } = await runSojourn(["up", "--data-dir", dataDir]);
    expect({ code, stderr }).toEqual({ code: 1, stderr: expect.stringContaining(`chmod go-w ${path}`) });
  }
});

test("`sojourn up` refuses an unsafe data folder before it reads the settings, unless `--trust-folder` is set", async () => {
  await writeFile(join(dataDir, "config.json"), "{");
  await chmod(dataDir, 0o777);
  const refused = await runSojourn(["up", "--data-dir", dataDir]);
  expect(refused.stderr).toContain("FOLDER_UNGUARDED");
  expect(refused.stderr).toContain("--trust-folder");
  const trusted = await runSojourn(["up", "--data-dir", dataDir, "--trust-folder"]);
  expect(trusted.stderr).toContain("CONFIG_INVALID");
});

test("a folder of kernels that every user can change is reported, and new domains with a kernel from there are refused", async () => {
  const kernels = join(above, "kernels");
  const kernel = join(kernels, "vmlinuz");
  await mkdir(kernels, { mode: 0o755 });
  await writeFile(kernel, "");
  const config = parseConfig({ dataDir, qemu: { kernelFolder: kernels } }, "test");
  const create = (hypervisor: string, settings: object) =>
    refuseOpenKernels(config, { hypervisor, config: JSON.stringify(settings) });
  await create("qemu", { kernel: "vmlinuz" });
  expect(await warningsOfPrograms(config)).toEqual([]);
  for (const [path, mode] of [
    [kernel, 0o666],
    [kernels, 0o777],
  ] as const) {
    await chmod(path, mode);
    const remedy = `\`chmod go-w ${path}\``;
    expect(await warningsOfPrograms(config)).toMatchObject([
      { found: expect.stringContaining(path), remedy },
    ]);
    await expect(create("qemu", { kernel: "vmlinuz" })).rejects.toMatchObject({
      code: "KERNELS_UNGUARDED",
      remedy,
    });
    await expect(create("qemu", { initrd: "initrd" })).rejects.toMatchObject({ code: "KERNELS_UNGUARDED" });
    // These domains boot from their own disks, or from the data folder.
    await create("qemu", {});
    await create("xen", { kernel: "vmlinuz" });
    await chmod(path, 0o755);
  }
});
