import { describe, expect, test } from "vitest";
import { QUICK_MS, runProgram } from "../../../node/system/run.ts";

describe.each([false, true])("with closesDescriptors %s", (closesDescriptors) => {
  const options = { timeoutMs: QUICK_MS, closesDescriptors };

  test("a program gets its input, root's folders and the C locale", async () => {
    const output = await runProgram("sh", ["-c", "cat; echo $LC_ALL $PATH"], { ...options, input: "in " });
    expect(output).toMatch(/^in C .*:\/usr\/sbin:/);
  });

  test.each([
    ["echo broken >&2; exit 3", "broken"],
    ["exit 3", "sh has ended with 3"],
  ])("`%s` fails with the words: %s", async (script, message) => {
    await expect(runProgram("sh", ["-c", script], options)).rejects.toMatchObject({
      message,
      isMissing: false,
      isLate: false,
    });
  });

  test("a missing program is named", async () => {
    await expect(runProgram("no-such-tool", [], options)).rejects.toMatchObject({
      message: "no-such-tool is not installed",
      isMissing: true,
    });
  });
});

test.each([
  ["hangs", "exec sleep 600"],
  ["ignores SIGTERM", "trap '' TERM; exec sleep 600"],
  ["answers SIGTERM with success", "trap 'exit 0' TERM; while :; do sleep 0.01; done"],
])("a program that %s is ended, and has failed", async (_how, script) => {
  await expect(runProgram("sh", ["-c", script], { timeoutMs: 100 })).rejects.toMatchObject({
    message: "sh did not answer within 0.1 s",
    isLate: true,
  });
});
