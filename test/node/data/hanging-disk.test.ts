/** Tests data processes with a disk that hangs. A synchronous call to it would block the test. */

import { spawn } from "node:child_process";
import fs, { closeSync, existsSync, openSync, writeFileSync } from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, onTestFinished, test, vi } from "vitest";
import { lookAtSizes } from "../../../node/data/domains/disks/size-watch.ts";
import { watchDisks } from "../../../storage/files/hanging-disks.ts";
import { HangingDisk, STORAGE_DAEMON, takeOwnGroup } from "../../../testnet/harness/hanging-disk.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { mayMount } from "../../privileges.ts";
import { DataHosts, type RunningHost } from "./data-hosts.ts";

/** This process has only four threads, so a test may leave no more than three calls hanging. */
const WATCH = { home: tmpdir(), threads: 4 };

describe.skipIf(!mayMount() || !existsSync("/dev/fuse") || !isInstalled(STORAGE_DAEMON))(
  "a disk that hangs",
  () => {
    let hosts: DataHosts;
    let disk: HangingDisk;
    let files: string;
    let web: string;

    beforeEach(async () => {
      takeOwnGroup();
      watchDisks(WATCH);
      hosts = new DataHosts({});
      for (const host of hosts.all) await host.start();
      const image = join(hosts.folder, "image");
      writeFileSync(image, Buffer.alloc(1 << 20, 1));
      disk = await HangingDisk.mount(image, join(hosts.folder, "files.img"), { isPrivate: true });
      files = await hosts.alpha.create({ name: "files", vbds: [{ name: "root", path: disk.path }] });
      web = await hosts.alpha.create();
      // The gate samples a new disk in the background.
      await expect.poll(() => existsSync(hosts.alpha.parts.paths.fileNotes(files))).toBe(true);
    });
    afterEach(async () => {
      await disk.resume();
      for (const host of hosts.all) await host.stop();
      await disk.remove();
      await hosts.stop();
    });

    async function hangingOn({ service, parts }: RunningHost): Promise<string[]> {
      const asked = (await parts.metadata.domains.list()).map((record) => ({ record, generations: [] }));
      return (await service.status.reportAll(asked))
        .flatMap((report) => report!.hangingDisks ?? [])
        .map(({ path }) => path);
    }

    async function resume(): Promise<void> {
      expect(disk.isHanging).toBe(true);
      await disk.resume();
    }

    test("holds up only its own VM, whose commands fail until it answers", async () => {
      const { alpha, beta } = hosts;
      await alpha.protect(files, beta);
      // The search for a file's other users meets this process, as it would meet a QEMU.
      const fd = openSync(disk.path, "r+");
      const holder = spawn("cat", { stdio: ["pipe", fd, "ignore"] });
      closeSync(fd);
      onTestFinished(() => void holder.kill());
      await expect.poll(() => hangingOn(alpha)).toEqual([]);
      await disk.hang({ secondsMax: 150 });
      const written = alpha.write(files, { block: 3, byte: 7 });
      expect(await hangingOn(alpha)).toEqual([disk.path]);
      await alpha.parts.starts.poll();
      await lookAtSizes(alpha.parts);
      await alpha.protect(web, beta);
      await alpha.migrate(web, beta);
      await beta.migrate(web, alpha);
      await alpha.backUp(web);

      watchDisks({ ...WATCH, patienceMs: 100 });
      await expect(alpha.migrate(files, beta)).rejects.toThrow("does not answer");
      await expect(alpha.backUp(files, join(hosts.folder, "other"))).rejects.toThrow("does not answer");
      await expect(alpha.parts.domains.stop(files)).rejects.toThrow("does not answer");
      await expect(alpha.protect(files, hosts.gamma)).rejects.toThrow("does not answer");
      expect(await alpha.tryPoint(files)).toEqual([expect.stringContaining("does not answer")]);
      watchDisks(WATCH);
      await resume();
      await written;
      await expect.poll(() => alpha.tryPoint(files)).toEqual([]);
      expect((await beta.disk(files)).equals(await alpha.disk(files))).toBe(true);
    });

    test("holds up only its own VM when the daemon starts, whose disks are served first thing afterwards", async () => {
      const { alpha, beta } = hosts;
      for (const id of [files, web]) await alpha.protect(id, beta);
      await alpha.write(files, { block: 3, byte: 7 });
      await alpha.stop();
      await disk.hang({ secondsMax: 150 });
      await alpha.start();
      expect(await hangingOn(alpha)).toEqual([disk.path]);
      await alpha.write(web, { block: 3, byte: 7 });
      await alpha.point(web);
      const point = alpha.tryPoint(files);
      await resume();
      expect(await point).toEqual([]);
      expect((await beta.disk(files)).equals(await alpha.disk(files))).toBe(true);
      await alpha.write(files, { block: 4, byte: 8 });
    });

    test("holds up only its own migration when the daemon starts, which ends afterwards", async () => {
      const { alpha, beta } = hosts;
      const handedOver = Promise.withResolvers<void>();
      alpha.process.steps.on = () => {
        if (alpha.parts.migrations.outgoing(files)?.state.phase !== "post-copy") return undefined;
        handedOver.resolve();
        return "kill";
      };
      alpha.migrate(files, beta).catch(() => undefined);
      await handedOver.promise;
      await alpha.kill();
      await disk.hang({ secondsMax: 150 });
      await alpha.start();
      await alpha.protect(web, beta);
      expect(alpha.parts.domains.jobs.isMoving(files)).toBe(true);
      await resume();
      await expect.poll(() => alpha.parts.metadata.journal.list()).toEqual([]);
      expect((await beta.disk(files)).equals(Buffer.alloc(1 << 20, 1))).toBe(true);
    });

    test("gets no synchronous call from reports and regular checks, so it may begin to hang at any moment", async () => {
      const { alpha } = hosts;
      const calls: string[] = [];
      for (const name of ["statSync", "lstatSync", "openSync", "existsSync", "realpathSync"] as const) {
        const real = fs[name] as (...args: unknown[]) => never;
        const spy = vi.spyOn(fs, name).mockImplementation((...args: unknown[]) => {
          if (args[0] === disk.path || `${args[0]}`.startsWith(`/proc/${process.pid}/fd/`)) calls.push(name);
          return real(...args);
        });
        onTestFinished(() => {
          spy.mockRestore();
          syncBuiltinESMExports();
        });
      }
      syncBuiltinESMExports();
      const record = (await alpha.parts.metadata.domains.get(files))!;
      expect(await alpha.service.status.reportAll([{ record, guest: true, generations: [0] }])).toMatchObject(
        [{ hypervisorState: "running" }],
      );
      await alpha.service.checks.list();
      await alpha.parts.starts.poll();
      await lookAtSizes(alpha.parts);
      expect(calls).toEqual([]);
      expect(alpha.parts.domains.vbds.displacements(files)).toEqual([]);
      expect(calls).toContain("statSync");
    });

    test("holds up only its own replica, which gets its point afterwards", async () => {
      const { alpha, beta } = hosts;
      for (const id of [files, web]) {
        await alpha.migrate(id, beta);
        await beta.protect(id, alpha);
        await beta.write(id, { block: 3, byte: 7 });
      }
      await disk.hang({ secondsMax: 150 });
      expect(await hangingOn(alpha)).toEqual([disk.path]);
      watchDisks({ ...WATCH, patienceMs: 100 });
      expect(await beta.tryPoint(files)).toEqual([expect.stringContaining("does not answer")]);
      watchDisks(WATCH);
      await alpha.service.checks.list();
      await alpha.service.recovery.testify(files);
      await beta.point(web);
      await resume();
      await expect.poll(() => beta.tryPoint(files)).toEqual([]);
      expect((await beta.disk(files)).equals(await alpha.disk(files))).toBe(true);
    });
  },
);
