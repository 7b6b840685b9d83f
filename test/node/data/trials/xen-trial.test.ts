/** The parts of a trial on Xen that need no Xen. `npm run testnet -- xen --try` runs the whole. */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { removeRemains, watchOver } from "../../../../node/data/trials/trial-remains.ts";
import { PtyConsole } from "../../../../node/hypervisors/xen/pty-console.ts";
import { xenTrialName } from "../../../../node/hypervisors/xen/trial-guest.ts";
import { isXenName } from "../../../../node/hypervisors/xen/xl-config.ts";
import { until } from "../../../../testnet/harness/waiting.ts";

function newFolder() {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-xen-trial-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  return folder;
}

test("a domain with the longest name has trials with names that Xen takes", () => {
  const names = [1, 2].map(() => xenTrialName("w".repeat(64), randomUUID()));
  expect(names.map(isXenName)).toEqual([true, true]);
  expect(names[0]).not.toBe(names[1]);
});

test("a console's text is read, keys reach it, and its end is noticed", async () => {
  // `script` has the other end of a terminal, as Xen's console daemon does.
  const guest = spawn("script", ["-qfc", "stty raw -echo; tty; exec sleep 600", "/dev/null"]);
  onTestFinished(() => void guest.kill("SIGKILL"));
  let [heard, shown] = ["", ""];
  guest.stdout.on("data", (text) => (heard += text));
  const terminal = await until("the terminal", () => /(\/dev\/\S+)\s/.exec(heard)?.[1]);
  const socketPath = join(newFolder(), "serial");
  const pty = new PtyConsole((text) => (shown += text));
  onTestFinished(() => pty.close());
  await pty.listen(socketPath);
  await pty.open("/dev/pts/gone");
  expect(pty.isOpen).toBe(false);
  await pty.open(terminal);
  guest.stdin.write("登录: ");
  await until("the text", () => shown === "登录: " || undefined);
  const typist = connect(socketPath).end("root\r");
  await once(typist.resume(), "close");
  await until("the keys", () => heard.endsWith("root\r") || undefined);
  guest.kill("SIGKILL");
  await until("the console's end", () => !pty.isOpen || undefined);
});

test("a guest that could not be removed is ended by xl, and each daemon tries again until it is gone", async () => {
  const folder = newFolder();
  const places = { runDir: join(folder, "run"), imageFolder: folder, xl: join(folder, "xl") };
  const said = join(folder, "said");
  writeFileSync(places.xl, `#!/bin/sh\necho "$@" >>${said}\n`, { mode: 0o755 });
  await (await watchOver(places, randomUUID(), "web-trial-gone"))();
  expect([existsSync(said), readdirSync(places.runDir)]).toEqual([false, []]);

  const guest = randomUUID();
  const end = await watchOver(places, guest, "web-trial-left");
  mkdirSync(join(places.runDir, guest));
  await end();
  expect(readFileSync(said, "utf8")).toBe("destroy web-trial-left\n");
  await removeRemains(places, async () => false);
  expect(readdirSync(places.runDir).toSorted()).toEqual([guest, `try-${guest}`]);
  await removeRemains(places, async (id) => id === guest);
  expect(readdirSync(places.runDir)).toEqual([]);
});
