/** Tests how a host sets itself up for networks. Each test runs a program in a network namespace of its own. */

import { execFile } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { describe, expect, onTestFinished, test } from "vitest";
import { isInstalled } from "../../../../testnet/is-installed.ts";
import { mayNamespaces } from "../../../privileges.ts";

/** Returns the lines of JSON that the program has printed. */
async function outputOf(file: string): Promise<unknown[]> {
  const folder = await mkdtemp(join(tmpdir(), "host-setup-"));
  onTestFinished(() => rm(folder, { recursive: true, force: true }));
  const within = ["--net", "--mount", "sh", "-c", 'mount -t sysfs sysfs /sys && exec "$@"', "sh"];
  const program = [process.execPath, join(import.meta.dirname, file), folder];
  const { stdout } = await promisify(execFile)("unshare", [...within, ...program]);
  const lines = stdout.trim().split("\n");
  return lines.map((line) => JSON.parse(line));
}

describe.skipIf(!mayNamespaces())("a host's setup", { timeout: 60_000 }, () => {
  test("a host's own bridge that is missing is replaced only when asked", async () => {
    expect(await outputOf("own-bridge-process.ts")).toEqual([
      { reason: "it already has a bridge br0 that Sojourn did not make", alias: "" },
      { reason: "its own bridge br0 is missing" },
      { reason: "its own bridge br0 is missing" },
      { alias: expect.stringContaining("sojourn network") },
    ]);
  });

  test("a new daemon does not wait for a hung libvirt, and replaces the bridge of a former key", async () => {
    expect(await outputOf("restart-process.ts")).toEqual([
      { hasOthers: false, alias: expect.stringMatching(/ first-key$/) },
      { hasOthers: false, alias: expect.stringMatching(/ first-key$/) },
      { hasOthers: true, alias: expect.stringMatching(/ second-key$/) },
    ]);
  });

  test.skipIf(!isInstalled("nft") || !isInstalled("ping"))(
    "a gateway is no router between its LANs, until its administrator makes it one",
    async () => {
      expect(await outputOf("forwarding-process.ts")).toEqual([
        { step: "gateway", guestToLan: true, lanToLan: false },
        { step: "flushed", guestToLan: true, lanToLan: false },
        { step: "router", guestToLan: true, lanToLan: true },
      ]);
    },
  );
});
