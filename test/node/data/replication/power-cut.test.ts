/** Tests a replica on a real file system that loses power. Its host's metadata is on another one. */

import { symlinkSync } from "node:fs";
import { expect, onTestFinished, test } from "vitest";
import { lackFor, SmallDisk } from "../../../small-disk.ts";
import { ID, TwoHosts } from "./two-hosts.ts";

test.skipIf(lackFor("ext4") !== undefined)(
  "a power cut just after a point does not make the replica look changed by another program",
  async () => {
    const disk = new SmallDisk("ext4");
    onTestFinished(() => disk.remove());
    const hosts = new TwoHosts();
    await hosts.start();
    onTestFinished(() => hosts.stop());
    symlinkSync(disk.path, hosts.beta.paths.domainFolder(ID));
    // The second point allocates no block in the replica, so only its modification time changes.
    for (const byte of [1, 2]) {
      await hosts.write(0, 5, byte);
      await hosts.send();
    }
    await hosts.points.stop();
    disk.cutPower();

    expect(hosts.beta.disks()[0]![5 * 4096]).toBe(2);
    const [newest] = (await hosts.points.held(ID)).points;
    expect(newest).toMatchObject({ name: "3.2" });
    expect(newest).not.toHaveProperty("isChanged");
  },
);
