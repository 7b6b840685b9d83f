/** Tests a daemon with a disk that hangs like a file on a lost NFS server. */

import { existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { HangingDisk, STORAGE_DAEMON, takeOwnGroup } from "../../testnet/harness/hanging-disk.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { argumentsOf, withDescendants } from "../../testnet/harness/processes.ts";
import { mayMount } from "../privileges.ts";
import { createDomain, expectUnharmed, sojourn } from "./hosts.ts";

const MIB = 1 << 20;
const SMALL = { vbdBytes: 4 * MIB, fillBytes: MIB };

describe.skipIf(!mayMount() || !existsSync("/dev/fuse") || !isInstalled(STORAGE_DAEMON))(
  "a disk that hangs",
  () => {
    let cluster: Cluster;
    let disk: HangingDisk;
    let alpha: ClusterHost;

    beforeAll(async () => {
      takeOwnGroup();
      cluster = await Cluster.start({ names: ["alpha", "beta"], config: { check: { everyMs: 0 } } });
      alpha = cluster.host("alpha");
      const image = join(cluster.folder, "image");
      writeFileSync(image, Buffer.alloc(SMALL.vbdBytes));
      disk = await HangingDisk.mount(image, join(cluster.folder, "files.img"), { isPrivate: true });
      await createDomain(alpha, "files", { ...SMALL, path: disk.path });
      await createDomain(alpha, "web", SMALL);
    });
    afterAll(async () => {
      await disk?.remove();
      await cluster?.stop();
    });

    async function hangingOn(host: ClusterHost): Promise<string[]> {
      const { wants } = await host.call("status", {});
      return wants.filter(({ code }) => code === "DISK_HANGS").map(({ says }) => says);
    }

    test("holds up no answer and no other VM, and its own VM goes on afterwards", async () => {
      // The daemon samples a new disk in the background.
      const { id } = await alpha.call("show", { domain: "files" });
      await expect.poll(() => existsSync(hostPaths(alpha.dataDir).fileNotes(id))).toBe(true);
      await disk.hang({ secondsMax: 120 });
      await expect
        .poll(() => hangingOn(alpha))
        .toEqual([`${disk.path} on alpha does not answer; it is the disk root of files`]);
      // More calls than the control process has threads.
      for (let round = 0; round < 5; round++) {
        await alpha.call("metrics", {});
        await alpha.call("show", { domain: "files" });
      }
      await expectUnharmed(alpha, "web");
      await alpha.call("migrate", { domain: "web", to: "beta" });
      // Now alpha has to start a program, with the hanging file open.
      await cluster.host("beta").call("migrate", { domain: "web", to: "alpha" });
      await expectUnharmed(alpha, "web");
      expect(disk.isHanging).toBe(true);
      await disk.resume();
      await expect.poll(() => hangingOn(alpha)).toEqual([]);
      await expectUnharmed(alpha, "files");
    });

    test("status reports a data process that does not answer, and exits with 1", async () => {
      const [, data] = alpha.pids();
      process.kill(data!, "SIGSTOP");
      const said = await sojourn(alpha, "status").finally(() => process.kill(data!, "SIGCONT"));
      expect(said).toMatchObject({
        code: 1,
        stdout: expect.stringContaining("data process of alpha does not"),
      });
      await expect.poll(async () => (await alpha.call("status", {})).isFine).toBe(true);
    });

    test("only its host has a spawner, and the guests outlive that", async () => {
      const spawnersOf = (host: ClusterHost): number[] =>
        withDescendants(host.pids()).filter((pid) =>
          argumentsOf(pid).some((word) => /\/spawner\.[jt]s$/.test(word)),
        );
      const guestOf = async (): Promise<unknown> => (await alpha.call("show", { domain: "web" })).guest?.pid;
      expect(spawnersOf(cluster.host("beta"))).toEqual([]);
      const [[first], guest] = [spawnersOf(alpha), await guestOf()];
      process.kill(first!, "SIGKILL");
      await expect.poll(() => spawnersOf(alpha).filter((pid) => pid !== first)).toHaveLength(1);
      await expect.poll(guestOf).toBe(guest);
      for (const name of ["web", "files"]) await expectUnharmed(alpha, name);
    });
  },
);
