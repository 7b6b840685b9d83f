import { execFileSync } from "node:child_process";
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { zeroesByTable } from "../../../storage/files/thin-pool.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";

/** Prints an answer of the device mapper, as the kernel's own header lays it out. */
const PROGRAM = `
#include <linux/dm-ioctl.h>
#include <stdio.h>
#include <string.h>
int main(int count, char **words) {
  struct { struct dm_ioctl head; struct dm_target_spec target; char parameters[200]; } answer = {0};
  answer.head.data_start = sizeof answer.head;
  answer.head.target_count = 1;
  strcpy(answer.target.target_type, words[1]);
  strcpy(answer.parameters, words[2]);
  return fwrite(&answer, sizeof answer, 1, stdout) != 1;
}`;

test.skipIf(!isInstalled("gcc") || !existsSync("/usr/include/linux/dm-ioctl.h"))(
  "a thin pool zeroes unless its table says otherwise",
  () => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-pool-"));
    onTestFinished(() => rmSync(folder, { recursive: true }));
    execFileSync("gcc", ["-x", "c", "-o", join(folder, "answer"), "-"], { input: PROGRAM });
    const zeroes = (...table: string[]) => zeroesByTable(execFileSync(join(folder, "answer"), table));
    expect(zeroes("thin-pool", "253:0 253:1 128 0 0 ")).toBe(true);
    expect(zeroes("thin-pool", "253:0 253:1 128 0 2 skip_block_zeroing error_if_no_space ")).toBe(false);
    expect(zeroes("linear", "253:0 0")).toBeUndefined();
  },
);
