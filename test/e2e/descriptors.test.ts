/**
 * Tests that no program which the daemon starts inherits a descriptor that it was not given. The control process has
 * LevelDB's files open without `O_CLOEXEC`, and a guest that could write to them could rewrite the host's journal.
 */

import {
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  realpathSync,
  writeFileSync,
} from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { describe, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import { createDomain } from "./hosts.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

startTwoHosts({ config: CAN_RUN_QEMU ? { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } } : {} });

/** Returns the files of the host's LevelDB that the process has open. */
function databaseFilesOf(pid: number, host: ClusterHost): string[] {
  const folder = realpathSync(hostPaths(host.dataDir).metadata);
  return readdirSync(`/proc/${pid}/fd`).flatMap((fd) => {
    try {
      const target = readlinkSync(`/proc/${pid}/fd/${fd}`);
      return target.startsWith(folder) ? [target] : [];
    } catch {
      // The process has closed this one meanwhile.
      return [];
    }
  });
}

/** Writes a script that lists its descriptors in `SCRIPT.fds` and then runs `rest`. */
function writeLister(path: string, rest = ""): void {
  // `find` inherits all that the script has. It leaves out the folder that it reads itself.
  const list = `find /proc/self/fd/ -mindepth 1 ! -lname '/proc/*' ! -lname "$PWD" -printf '%f\\n'`;
  writeFileSync(path, `#!/bin/sh\n${list} >"$0.new" && mv "$0.new" "$0.fds"\n${rest}\n`, { mode: 0o755 });
}

async function listedBy(path: string): Promise<string[]> {
  await until(`${path} has run`, () => existsSync(`${path}.fds`) || undefined);
  return readFileSync(`${path}.fds`, "utf8").trim().split("\n");
}

describe("while the control process has LevelDB open", () => {
  test("neither the data process nor a guest has its files, and a hook has only its standard streams", async () => {
    const { hooks } = hostPaths(alpha.dataDir);
    mkdirSync(hooks, { recursive: true, mode: 0o700 });
    writeLister(join(hooks, "pre-migrate"));
    await createDomain(alpha, "web", { fillBytes: 1 << 20 });
    await alpha.call("migrate", { domain: "web", to: "beta" });
    expect(await listedBy(join(hooks, "pre-migrate"))).toEqual(["0", "1", "2"]);

    const [control, data] = beta.pids();
    expect(databaseFilesOf(control!, beta).length).toBeGreaterThan(2);
    expect(databaseFilesOf(data!, beta)).toEqual([]);
    expect(databaseFilesOf(processesOf(beta.runDir)[0]!, beta)).toEqual([]);
  });

  test.skipIf(!CAN_RUN_QEMU)("QEMU has none of its files", async () => {
    const { domain } = await alpha.call("create", {
      name: "vm",
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      config: "{}",
      vbds: [{ name: "root", sizeBytes: 1 << 20 }],
    });
    expect(databaseFilesOf(processesOf(join(alpha.runDir, domain))[0]!, alpha)).toEqual([]);
    await alpha.call("destroy", { domain });
  });

  test("a program that the control process starts itself has only its standard streams", async () => {
    const programs = join(cluster.folder, "programs");
    mkdirSync(programs);
    writeLister(join(programs, "getent"), 'echo "lister:x:0:0::/:/bin/sh"');
    await alpha.restart({ PATH: `${programs}:${process.env.PATH}` });
    // The daemon looks up the name of the caller for its audit log.
    await alpha.call("invite", {});
    expect(JSON.stringify(await alpha.call("audit", {}))).toContain("lister");
    expect(await listedBy(join(programs, "getent"))).toEqual(["0", "1", "2"]);
  });

  test("a file that a preloaded library has opened stays its own, and no hook inherits it", async () => {
    const [library, log] = [join(cluster.folder, "agent.cjs"), join(cluster.folder, "agent.log")];
    // Like V8's profiler, it opens its log without `O_CLOEXEC`.
    writeFileSync(
      library,
      `if (process.env.SOJOURN_DATA_CONFIG && process.send && require("node:worker_threads").isMainThread) {
        const libc = require(${JSON.stringify(createRequire(import.meta.url).resolve("koffi"))}).load("libc.so.6");
        const fd = libc.func("int creat(const char *path, int mode)")(${JSON.stringify(log)} + process.pid, 0o600);
        require("node:fs").writeSync(fd, String(fd));
      }`,
    );
    await beta.restart({ NODE_OPTIONS: `--require=${library}` });
    const [, data] = beta.pids();
    const fd = readFileSync(`${log}${data}`, "utf8");
    expect(readlinkSync(`/proc/${data}/fd/${fd}`)).toBe(realpathSync(`${log}${data}`));

    const { hooks } = hostPaths(beta.dataDir);
    mkdirSync(hooks, { recursive: true, mode: 0o700 });
    writeLister(join(hooks, "pre-migrate"));
    await createDomain(beta, "db", { fillBytes: 1 << 20 });
    await beta.call("migrate", { domain: "db", to: "alpha" });
    expect(await listedBy(join(hooks, "pre-migrate"))).toEqual(["0", "1", "2"]);
  });
});
