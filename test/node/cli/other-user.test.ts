import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir, userInfo } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { withOwner } from "../../../node/cli/other-user.ts";
import { controlError } from "../../../node/errors/control-errors.ts";

const systemDir = mkdtempSync(join(tmpdir(), "sojourn-system-"));
const socketPath = join(systemDir, "api.sock");
afterAll(() => rmSync(systemDir, { recursive: true }));

const user = userInfo().username;
const sudo = user === "root" ? "sudo" : `sudo -u ${user}`;

test("a user who may not use the daemon's socket is told whose daemon it is, and what to type", async () => {
  const refused = controlError({ code: "CONTROL_NOT_PERMITTED", socketPath });
  const asked = { socketPath, isNamed: true, words: ["stop", "my web"] };
  expect(await withOwner(refused, asked)).toMatchObject({
    code: "CONTROL_NOT_PERMITTED",
    message: `this host's daemon belongs to ${user}, and no other user may use its socket ${socketPath}`,
    remedy: `\`${sudo} sojourn stop 'my web' --address ${socketPath}\``,
  });
});

test("a user without a daemon of his own is told of the host's daemon, unless he has named another one", async () => {
  const none = controlError({
    code: "CONTROL_NO_DAEMON",
    socketPath: "/nowhere/api.sock",
    reason: "ENOENT",
  });
  const asked = { socketPath: "/nowhere/api.sock", words: ["list"], systemDir };
  expect(await withOwner(none, { ...asked, isNamed: false })).toMatchObject({
    code: "CONTROL_NOT_PERMITTED",
    remedy: `\`${sudo} sojourn list --address ${socketPath}\``,
  });
  expect(await withOwner(none, { ...asked, isNamed: true })).toBe(none);
});
