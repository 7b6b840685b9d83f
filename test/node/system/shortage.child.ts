/**
 * A program for the tests: leaves itself a single free descriptor, and then tries to start child processes in several
 * ways. Prints how each attempt ended, as one line of JSON.
 */
import { spawn } from "node:child_process";
import { closeSync, openSync } from "node:fs";
import { Hooks } from "../../../node/data/hooks/hooks.ts";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { begun } from "../../../node/system/child-process.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { launchGuest } from "../../../node/test-guest/guest-launch.ts";

const [runDir = "", hooks = ""] = process.argv.slice(2);
const codeOf = (error: unknown): unknown => (error as NodeJS.ErrnoException).code;

const folder = new DomainFolder({ runDir, id: "web" });
const taken: number[] = [];
try {
  for (;;) taken.push(openSync("/dev/null", "r"));
} catch {
  closeSync(taken.pop()!);
}
const outcomes = {
  child: await begun(spawn("true", { stdio: "pipe" })).catch(codeOf),
  guest: await launchGuest(folder, { onExit: () => {} }).catch(codeOf),
  hook: await new Hooks(NO_LOG, { folder: hooks, timeoutMs: 1000 })
    .run("failed", { domain: "d", name: "web", migration: "m", from: "a", to: "b", generation: 1 })
    .then(({ outcome }) => outcome),
};
for (const fd of taken) closeSync(fd);
process.stdout.write(JSON.stringify(outcomes));
