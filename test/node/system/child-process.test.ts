/** A program behaves the same whether this process or the spawner starts it. */

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync, readdirSync, readFileSync } from "node:fs";
import { text } from "node:stream/consumers";
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from "vitest";
import { setSpawner, startChild } from "../../../node/system/child-process.ts";
import { ProgramFailed, QUICK_MS, runProgram } from "../../../node/system/run.ts";
import { launchSpawner, needsSpawner } from "../../../node/system/spawner/spawner-client.ts";

const PRINTS = ["ignore", "pipe", "ignore"] as const;

describe.each(["this process", "the spawner"])("a program that %s starts", (starter) => {
  let parent = process.pid;

  beforeAll(async () => {
    if (starter === "this process") return;
    const launched = launchSpawner(() => undefined);
    setSpawner(launched);
    parent = (await launched).pid;
  });
  afterAll(() => {
    setSpawner(undefined);
    if (parent !== process.pid) process.kill(parent, "SIGKILL");
  });

  test("gets its input, folder, variables and mask, and closes after its last output", async () => {
    const script = 'echo "$(cat) $PWD $WORD $(umask) $PPID"; exit 3';
    const env = { PATH: process.env.PATH, WORD: "迁移" };
    const child = await startChild("sh", ["-c", script], {
      stdio: ["pipe", "pipe", "pipe"],
      cwd: "/",
      env,
      umask: "027",
    });
    let said = "";
    child.stdout!.setEncoding("utf8").on("data", (words) => (said += words));
    child.stdin!.end("input");
    expect(await once(child, "close")).toEqual([3, null]);
    expect(said).toBe(`input / 迁移 0027 ${parent}\n`);
  });

  test("has only the descriptors that it was given", async () => {
    const file = openSync(import.meta.filename, "r");
    onTestFinished(() => closeSync(file));
    const child = await startChild("sh", ["-c", "ls /proc/$$/fd; readlink /proc/self/fd/3"], {
      stdio: [...PRINTS, file],
    });
    const lines = (await text(child.stdout!)).split("\n");
    // Ignore the descriptors that the test process has inherited.
    const inherited = execFileSync("sh", ["-c", "ls /proc/$$/fd; true"], { encoding: "utf8" }).split("\n");
    expect(lines.filter((line) => !inherited.includes(line))).toEqual(["3", import.meta.filename]);
  });

  test("gets its own pipes beside others, also after failed starts, and leaves none open", async () => {
    const before = readdirSync(`/proc/${parent}/fd`).length;
    await expect(startChild("/no/program", [], { stdio: PRINTS })).rejects.toMatchObject({ code: "ENOENT" });
    if (parent !== process.pid)
      await expect(startChild("true", [], { stdio: ["pipe", 9999] })).rejects.toThrow("EBADF");
    const words = Array.from({ length: 20 }, (_, index) => `word ${index}`);
    const said = words.map(async (word) =>
      text((await startChild("printf", [word], { stdio: PRINTS })).stdout!),
    );
    expect(await Promise.all(said)).toEqual(words);
    await expect.poll(() => readdirSync(`/proc/${parent}/fd`).length).toBeLessThanOrEqual(before);
  });

  test.each([undefined, "SIGKILL"] as const)("can be ended, with the signal %s", async (signal) => {
    const child = await startChild("sleep", ["600"], { stdio: PRINTS, detached: true });
    child.kill(signal);
    expect(await once(child, "exit")).toEqual([null, signal ?? "SIGTERM"]);
    expect(child.signalCode).toBe(signal ?? "SIGTERM");
  });

  test("is run to its end, and fails with its own words", async () => {
    const options = { timeoutMs: QUICK_MS };
    expect(await runProgram("sh", ["-c", "cat; echo $PPID"], { ...options, input: "of " })).toBe(
      `of ${parent}\n`,
    );
    const failure = await runProgram("sh", ["-c", "echo half; echo no >&2; exit 2"], options).catch(
      (error) => error,
    );
    expect(failure).toBeInstanceOf(ProgramFailed);
    expect(failure).toMatchObject({ message: "no", stdout: "half\n", cause: { code: 2 } });
    await expect(runProgram("no-program", [], options)).rejects.toMatchObject({ isMissing: true });
    await expect(runProgram("sleep", ["600"], { timeoutMs: 20 })).rejects.toMatchObject({ isLate: true });
  });
});

test("a child outlives a killed spawner, and is not taken for ended", async () => {
  const lost = Promise.withResolvers<void>();
  const spawner = await launchSpawner(lost.resolve);
  const child = await spawner.start("sleep", ["600"], { stdio: PRINTS, detached: true });
  onTestFinished(() => void process.kill(child.pid, "SIGKILL"));
  let hasExited = false;
  child.once("exit", () => (hasExited = true));
  process.kill(spawner.pid, "SIGKILL");
  await lost.promise;
  await expect(spawner.run("true", [], { timeoutMs: QUICK_MS })).rejects.toThrow("is gone");
  expect(readFileSync(`/proc/${child.pid}/comm`, "utf8")).toBe("sleep\n");
  expect(hasExited).toBe(false);
});

test("only a file server's file system needs the spawner", () => {
  const mounts = [
    "30 1 254:0 / /nfs rw shared:1 - ext4 /dev/vda rw",
    "31 30 0:52 / /srv/images rw shared:2 - nfs4 files:/images rw",
    "32 30 0:53 / /srv/gluster rw - fuse.glusterfs files:/volume rw",
    "33 30 0:5 / /tank rw - zfs tank rw",
  ].join("\n");
  const devices = ["254:0", "0:52", "0:53", "0:5", "0:99"];
  expect(devices.filter((device) => needsSpawner(device, mounts))).toEqual(["0:52", "0:53"]);
});
