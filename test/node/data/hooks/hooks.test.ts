import { execFileSync } from "node:child_process";
import { chmod, mkdir, mkdtemp, readFile, rm, stat, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from "vitest";
import { type HookFacts, Hooks } from "../../../../node/data/hooks/hooks.ts";
import { createLog } from "../../../../node/system/log.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { mayMount } from "../../../privileges.ts";

const FACTS: HookFacts = {
  domain: "6f9619ff-8b86-4d01-b42d-00c04fc964ff",
  name: "web",
  migration: "m1",
  from: "alpha",
  to: "beta",
  generation: 4,
};

describe("when the daemon runs a hook", () => {
  let folder: string;
  let lines: string[];

  beforeEach(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-hooks-"));
    lines = [];
  });

  afterEach(() => rm(folder, { recursive: true, force: true }));

  function hooks(timeoutMs = 20_000): Hooks {
    return new Hooks(createLog({ level: "info", sink: (line) => lines.push(line) }), { folder, timeoutMs });
  }

  async function install(hook: string, script: string, mode = 0o755): Promise<void> {
    await writeFile(join(folder, hook), `#!/bin/sh\n${script}\n`);
    await chmod(join(folder, hook), mode);
  }

  it("a missing hook changes nothing, and is not logged", async () => {
    expect(await hooks().run("pre-migrate", FACTS)).toEqual({ outcome: "absent" });
    expect(lines).toEqual([]);
  });

  it("a hook gets the facts of the migration as one JSON object on stdin", async () => {
    await install("post-resume", `cat > ${folder}/got`);
    expect(await hooks().run("post-resume", FACTS)).toEqual({ outcome: "done" });
    const got: unknown = JSON.parse(await readFile(join(folder, "got"), "utf8"));
    expect(got).toEqual({ hook: "post-resume", ...FACTS });
  });

  it("a hook's files can be read by other programs, although the daemon's own are private", async () => {
    await install("post-resume", `echo route > ${folder}/route`);
    vi.stubEnv("SOJOURN_HOOK_UMASK", "0022");
    const before = process.umask(0o077);
    try {
      expect(await hooks().run("post-resume", FACTS)).toEqual({ outcome: "done" });
      expect((await stat(join(folder, "route"))).mode & 0o777).toBe(0o644);
      expect(process.umask()).toBe(0o077);
    } finally {
      process.umask(before);
      vi.unstubAllEnvs();
    }
  });

  it("a hook that does not read its stdin succeeds all the same", async () => {
    await install("post-migrate", "exit 0");
    expect(await hooks().run("post-migrate", FACTS)).toEqual({ outcome: "done" });
  });

  it("a hook's output is in the log", async () => {
    await install("pre-freeze", "echo the tunnel is up; echo really >&2");
    await hooks().run("pre-freeze", FACTS);
    expect(lines.join()).toContain("the tunnel is up");
    expect(lines.join()).toContain("really");
  });

  it("a hook that fails is reported with its exit code", async () => {
    await install("pre-migrate", "echo no route; exit 3");
    const result = await hooks().run("pre-migrate", FACTS);
    expect(result).toEqual({ outcome: "failed", reason: "it ended with exit code 3" });
    expect(lines.join()).toContain("no route");
  });

  it("a hook that cannot be executed is reported", async () => {
    await install("failed", "exit 0", 0o644);
    const result = await hooks().run("failed", { ...FACTS, reason: "cancelled" });
    expect(result).toMatchObject({ outcome: "failed", reason: expect.stringContaining("EACCES") });
  });

  it.skipIf(!mayMount())(
    "a hook on a file system without execution names the mount, and what to type",
    async () => {
      execFileSync("mount", ["-t", "tmpfs", "-o", "noexec,size=1m", "tmpfs", folder]);
      try {
        await install("pre-migrate", "exit 0");
        const result = await hooks().run("pre-migrate", FACTS);
        expect(result).toMatchObject({
          outcome: "failed",
          reason: expect.stringContaining(`\`mount -o remount,exec ${folder}\``),
        });
        await chmod(join(folder, "pre-migrate"), 0o644);
        const other = await hooks().run("pre-migrate", FACTS);
        expect(other).toMatchObject({ reason: expect.stringContaining("chmod +x") });
      } finally {
        execFileSync("umount", [folder]);
      }
    },
  );

  it("a hook with the line ends of Windows is reported with the command that mends it", async () => {
    await writeFile(join(folder, "pre-freeze"), "#!/bin/sh\r\nexit 0\r\n", { mode: 0o755 });
    const result = await hooks().run("pre-freeze", FACTS);
    expect(result).toMatchObject({ outcome: "failed", reason: expect.stringContaining("sed -i") });
  });

  it.each([
    ["#!/usr/bin/env sh\r\nexit 0\r\n", /exit code 127: it has Windows line endings: `sed -i/],
    [
      "#!/usr/bin/no-python -u\nprint(1)\n",
      /^there is no \/usr\/bin\/no-python, which its first line names$/,
    ],
    ["#!/usr/bin/env no-python\nprint(1)\n", /exit code 127: there is no no-python, which/],
    ["#!/bin/sh\nno-such-program\n", /^it ended with exit code 127$/],
  ])("a hook that the system cannot interpret is reported with the cause: %j", async (text, reason) => {
    await writeFile(join(folder, "pre-migrate"), text, { mode: 0o755 });
    const result = await hooks().run("pre-migrate", FACTS);
    expect(result).toEqual({ outcome: "failed", reason: expect.stringMatching(reason) });
  });

  it("a folder or a link to nowhere in a hook's place is a hook that fails", async () => {
    await mkdir(join(folder, "pre-migrate"));
    await symlink("/nowhere/hook", join(folder, "post-resume"));
    const reasonOf = (reason: string) => ({ outcome: "failed", reason: expect.stringContaining(reason) });
    expect(await hooks().run("pre-migrate", FACTS)).toEqual(reasonOf("it is a folder"));
    expect(await hooks().run("post-resume", FACTS)).toEqual(reasonOf("a link to /nowhere/hook, which does"));
  });

  it.each([
    ...[
      "pre-migrate.sh",
      "Pre_Migrate",
      "premigrate",
      "pre-migrate.sh.txt",
      "pre-migration",
      "10-pre-migrate",
    ],
    ...["pre-migrate.d", "pre-migrate ", "pre-migrte", "lib.sh"],
  ])("a file named %s is not run as a hook, and the log says so", async (name) => {
    await install(name, "exit 1");
    const all = hooks();
    expect(await all.run("pre-migrate", FACTS)).toEqual({ outcome: "absent" });
    expect(lines.join()).toContain(name);
    await all.run("pre-migrate", FACTS);
    expect(lines).toHaveLength(1);
  });

  it("a hook that hangs is ended after its time limit, together with what it started", async () => {
    await install("pre-freeze", `sleep 1000 & echo $! > ${folder}/child; wait`);
    execFileSync("mkfifo", [join(folder, "child")]);
    // The time limit passes only when the hook has started its child.
    vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"] });
    onTestFinished(() => void vi.useRealTimers());
    const result = hooks(2000).run("pre-freeze", FACTS);
    const child = Number(await readFile(join(folder, "child"), "utf8"));
    vi.advanceTimersByTime(2000);
    vi.useRealTimers();
    expect(await result).toEqual({ outcome: "failed", reason: "it did not end within 2000 ms" });
    await until("what the hook started is dead, or a zombie that nobody has waited for", async () => {
      const stat = await readFile(`/proc/${child}/stat`, "latin1").catch(() => "x (x) X");
      return /^[ZX]/.test(stat.slice(stat.lastIndexOf(")") + 2)) ? true : undefined;
    });
  });

  it.each(["sleep 60", "setsid sleep 60"])(
    "a hook is done when it ends, and its `%s &` runs on",
    async (line) => {
      await install("pre-freeze", `${line} & echo $! > ${folder}/child; echo the tunnel is up`);
      const result = await hooks().run("pre-freeze", FACTS);
      // Throws if the process has ended.
      process.kill(Number(await readFile(join(folder, "child"), "utf8")));
      expect(result).toEqual({ outcome: "done" });
      expect(lines.join()).toContain("the tunnel is up");
    },
  );

  it("a hook may print any amount, and only a little of it is kept", async () => {
    await install("post-migrate", "head -c 1000000 /dev/zero | tr '\\0' x");
    expect(await hooks().run("post-migrate", FACTS)).toEqual({ outcome: "done" });
    expect(lines.join().length).toBeLessThan(10_000);
  });
});
