/** The third voter that failover needs. It has no guests, so it is a daemon on this machine, in the hosts' network. */

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync } from "node:fs";
import { mkdtemp, readFile, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { asUnit } from "../../harness/daemon-unit.ts";
import { insist, SLOW_HOST_SETTINGS, untilOnHost } from "../nested-host.ts";
import type { Lab } from "./lab.ts";
import { OUTER_NUMBER } from "./network.ts";

const PROGRAM = [process.execPath, join(import.meta.dirname, "..", "..", "..", "node", "bin.ts")];

/** Calls `work` with the name of a new member of the cluster, whose daemon ends afterwards. */
export async function withWitness(lab: Lab, work: (name: string) => Promise<void>): Promise<void> {
  const dataDir = await mkdtemp(join(lab.folder, "witness-"));
  const name = basename(dataDir).toLowerCase();
  const address = lab.network.address(OUTER_NUMBER);
  const sojourn = (...args: string[]) =>
    lab.network.inside(asUnit([...PROGRAM, ...args, "--data-dir", dataDir]));
  const { token } = JSON.parse(await lab.hosts[0].must("sojourn invite --json")) as { token: string };
  const listen = ["--listen", `${address}:4701`, "--data-listen", `${address}:4702`];
  await insist(lab.say, () => promisify(execFile)(...sojourn("join", token, "--name", name, ...listen)));
  const configFile = join(dataDir, "config.json");
  // The file has comments, so the settings go in as text, behind its opening brace.
  const opening = `${JSON.stringify(SLOW_HOST_SETTINGS).slice(0, -1)},`;
  await writeFile(configFile, (await readFile(configFile, "utf8")).replace(/^\{/m, opening));
  const log = openSync(`${dataDir}.log`, "a");
  const daemon = spawn(...sojourn("up"), { stdio: ["ignore", log, log] });
  closeSync(log);
  const ended = once(daemon, "exit");
  const end = (): void => void daemon.kill();
  process.once("exit", end);
  try {
    const isAlive = new RegExp(`^${name} .*\\balive\\b`, "m");
    await lab.onBoth((host) =>
      untilOnHost(`${host.name} hears ${name}`, async () => isAlive.test(await host.must("sojourn hosts"))),
    );
    await work(name);
  } finally {
    process.off("exit", end);
    end();
    await ended;
  }
}
