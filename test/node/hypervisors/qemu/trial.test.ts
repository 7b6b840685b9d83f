import { chmodSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { mkdtemp } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { Trials } from "../../../../node/hypervisors/qemu/trial.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "./sector-guest.ts";

let folder: string;
let trials: Trials;

beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-trial-"));
  const executable = join(folder, "qemu");
  writeFileSync(executable, `#!/bin/sh\necho >>${folder}/starts\nexec ${QEMU_EXECUTABLE} "$@"\n`);
  chmodSync(executable, 0o755);
  trials = new Trials({
    runDir: join(folder, "run"),
    qmp: new QmpConnections(),
    guestSockets: undefined,
    log: undefined,
    host: { executable, acceleration: "tcg", kernelFolder: folder, extraArguments: true },
  });
});
afterEach(() => rmSync(folder, { recursive: true }));

/** Tries a domain with so many disks. */
function run(settings: object, disks = 1): Promise<void> {
  const config = JSON.stringify(settings);
  const vbds = Array.from({ length: disks }, () => ({ sizeBytes: 4096 }));
  return trials.run({ memoryBytes: SECTOR_GUEST_MEMORY_BYTES, config, vbds });
}

/** Counts the QEMUs that were started. */
const starts = (): number => readFileSync(join(folder, "starts"), "utf8").length;
const card = (mac: string, backend: object) => ({ nics: [{ mac, backend }] });

test.skipIf(QEMU_EXECUTABLE === undefined)(
  "one trial does for all domains with the same machine, and a machine that QEMU refuses is tried each time",
  async () => {
    const tap = card("52:54:00:12:34:57", { type: "tap", interface: "tap7" });
    await Promise.all([run(card("52:54:00:12:34:56", { type: "user" })), run(tap)]);
    await run({ ...tap, append: "quiet" });
    expect(starts()).toBe(1);
    await run(tap, 2);
    expect(starts()).toBe(2);
    for (let time = 0; time < 2; time++) await expect(run({ cpuModel: "none" })).rejects.toThrow("none");
    expect(starts()).toBe(4);
    expect(readdirSync(join(folder, "run"))).toEqual([]);
  },
);

test.skipIf(QEMU_EXECUTABLE === undefined)(
  "a domain may have more disks than its machine has places if its arguments, which are not tried, make room",
  async () => {
    await run({ arguments: ["-fw_cfg", "name=opt/sojourn,string=1"] }, 40);
    await expect(run({}, 40)).rejects.toThrow("leave out 10");
  },
);
