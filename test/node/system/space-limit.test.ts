/** Tests what a user reads if a disk has space, and a limit stops the daemon's writes. */

import { expect, test } from "vitest";
import { whyNoSpace } from "../../../node/system/space-limit.ts";
import { spaceLimitOf, storageErrorOf } from "../../../storage/errors.ts";

const LIMITS = "Limit                     Soft Limit           Hard Limit           Units     \n";

test.each([
  [
    "EFBIG",
    "Max file size             10485760             unlimited            bytes",
    /10MiB.*ulimit -f unlimited/,
  ],
  [
    "EFBIG",
    "Max file size             unlimited            unlimited            bytes",
    /file system does not support.*df -T/,
  ],
  ["EDQUOT", "", /quota.*setquota/],
] as const)("a write that fails with %s names the limit: %s", (code, line, text) => {
  const error = storageErrorOf(Object.assign(new Error("write"), { code }), "write");
  const { reason, remedy } = whyNoSpace(spaceLimitOf(error)!, `${LIMITS}${line}\n`);
  expect(`${reason} ${remedy}`).toMatch(text);
});

test("a disk without space is no limit", () => {
  const error = storageErrorOf(Object.assign(new Error("write"), { code: "ENOSPC" }), "write");
  expect(spaceLimitOf(error)).toBeUndefined();
});
