/** Tests QEMU domains with real daemons, and what happens if a process dies during a migration. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { chmod, mkdir, open, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import { findOpenElsewhere } from "../../storage/files/file-identity.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { environmentOf } from "../../testnet/harness/executable.ts";
import { killQuietly } from "../../testnet/harness/processes.ts";
import { pause, until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { EXECUTABLE } from "../node/cli/run-sojourn.ts";
import { tellToPanic, tellToPowerOff, tellToReset } from "../node/hypervisors/qemu/sector-guest.ts";
import { variants } from "../seeded.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

const POLL_MS = 20;
const HOOKS = ["pre-migrate", "pre-freeze", "post-resume", "post-migrate", "failed"];

describe.skipIf(!CAN_RUN_QEMU)("QEMU domains on real daemons", () => {
  const stage = SectorStage.use({}, { isBusy: true });
  const works = (host: ClusterHost): Promise<void> => stage.works(host);
  const stateOn = (host: ClusterHost): Promise<string> => stage.stateOn(host);
  const guestOf = (host: ClusterHost): number | undefined => stage.guestOn(host);
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let name: string;
  let id: string;

  beforeEach(() => {
    ({ alpha, beta, name, id } = stage);
  });

  test("a QEMU domain migrates with its disk, and returns with the data that it wrote there", async () => {
    const there: HopReport = await alpha.call("migrate", { domain: name, to: "beta" });
    expect(there).toMatchObject({ rung: "allocated", generation: 2 });
    await works(beta);
    expect(guestOf(alpha)).toBeUndefined();
    const back: HopReport = await beta.call("migrate", { domain: name, to: "alpha" });
    expect(back).toMatchObject({ rung: "bitmaps", generation: 3 });
    await works(alpha);
    expect(await stateOn(alpha)).toBe("running");
  });

  test("a QEMU domain that returns over a slow link does not send the pages that did not change", async () => {
    const options = { bandwidthMaxBytesPerSecond: 4 << 20 };
    await alpha.call("migrate", { domain: name, to: "beta", options });
    await works(beta);
    const back = await beta.call("migrate", { domain: name, to: "alpha", options });
    await works(alpha);
    // The rest of its memory are buffers, which the guest rewrites, and empty pages.
    expect(back.pagesFound).toBeGreaterThan(100);
    expect(back.memoryBytesSent).toBeLessThan(back.memoryContentBytes! - 100 * 4096);
  });

  test("`console` on another host prints what the guest writes, until the input ends", async () => {
    await alpha.call("allow", { host: "beta", admin: true });
    await until("beta knows of the VM", async () =>
      (await beta.call("list", {})).find((row) => row.id === id),
    );
    const env = { ...environmentOf(), SOJOURN_ADDR: beta.socketPath };
    const child = spawn(process.execPath, [EXECUTABLE, "console", name], { env });
    const exited = once(child, "exit");
    await once(child.stdout, "data");
    child.stdin.end();
    expect(await exited).toEqual([0, null]);
    await alpha.call("disallow", { host: "beta" });
  });

  test("a QEMU domain can be shut down and started again", async () => {
    expect(await alpha.call("stop", { domain: name })).toMatchObject({ state: "shutoff" });
    expect(guestOf(alpha)).toBeUndefined();
    await alpha.call("start", { domain: name });
    await works(alpha);
  });

  test("if its QEMU is killed, all hosts show the domain as crashed, and it can be started again", async () => {
    process.kill(guestOf(alpha)!, "SIGKILL");
    for (const host of [alpha, beta]) await stage.comesTo(host, "crashed");
    await alpha.call("start", { domain: name });
    await works(alpha);
    await stage.comesTo(beta, "running");
  });

  test.each([
    { how: "panicked", tell: tellToPanic, isUnseen: false },
    { how: "powered off while its daemon was dead", tell: tellToPowerOff, isUnseen: true },
  ])("a guest that $how starts again, though its QEMU has the disk open", async ({ tell, isUnseen }) => {
    if (isUnseen) await alpha.kill9();
    await tell(join(alpha.runDir, id, "serial"));
    if (isUnseen) await alpha.start();
    await until("the guest has ended", async () => (await stateOn(alpha)) !== "running" || undefined);
    await alpha.call("start", { domain: name });
    await works(alpha);
  });

  test("a guest that panicked can be migrated, though its QEMU has the disk open", async () => {
    await tellToPanic(join(alpha.runDir, id, "serial"));
    await stage.comesTo(alpha, "crashed");
    await alpha.call("migrate", { domain: name, to: "beta" });
    await beta.call("start", { domain: name });
    await works(beta);
    expect(guestOf(alpha)).toBeUndefined();
  });

  test.each([
    { how: "panicked", tell: tellToPanic, isUnseen: false },
    ...variants([
      { how: "panicked while its daemon was dead", tell: tellToPanic, isUnseen: true },
      { how: "powered off while its daemon was dead", tell: tellToPowerOff, isUnseen: true },
    ]),
  ])("a repair of the disk of a guest that $how goes home with it", async ({ tell, isUnseen }) => {
    const [text, at] = ["repaired", 3 << 20];
    await alpha.call("migrate", { domain: name, to: "beta" });
    await works(beta);
    const pid = guestOf(beta);
    const way = async () => (await beta.call("show", { domain: name })).vbdFiles?.[0]?.attachment;
    await expect.poll(way).toContain("native");
    if (isUnseen) await beta.kill9();
    await tell(join(beta.runDir, id, "serial"));
    if (isUnseen) await beta.start();
    await until("the guest has ended", async () => (await stateOn(beta)) !== "running" || undefined);
    await expect.poll(async () => (await way()) ?? "closed").not.toContain("native");
    await expect
      .poll(() => findOpenElsewhere(stage.vbdFile(beta)))
      .not.toContainEqual(expect.objectContaining({ pid }));
    const file = await open(stage.vbdFile(beta), "r+");
    await file.write(text, at);
    await file.close();
    await beta.call("migrate", { domain: name, to: "alpha" });
    expect((await readFile(stage.vbdFile(alpha))).toString("latin1", at, at + text.length)).toBe(text);
  });

  test("a QEMU domain that resets its machine during a migration still arrives and boots", async () => {
    const faults = new FaultLog(alpha);
    await alpha.call("arm-fault", { point: "source-memory-copy", action: "stall:1500" });
    const attempt = alpha.call("migrate", { domain: name, to: "beta" });
    await faults.fired("source-memory-copy");
    await tellToReset(join(alpha.runDir, id, "serial"));
    expect(await attempt).toMatchObject({ to: "beta" });
    await works(beta);
    const log = await readFile(alpha.logPath, "utf8");
    expect(log).toMatch(/"event":"RESET"[^\n]*"guest":true/);
  });

  test("if the receiving QEMU is killed, the domain runs on at the source", async () => {
    const faults = new FaultLog(alpha);
    await alpha.call("arm-fault", { point: "source-freezing", action: "stall:1500" });
    const attempt = alpha.call("migrate", { domain: name, to: "beta" });
    attempt.catch(() => undefined);
    await faults.fired("source-freezing");
    // Kill every QEMU on beta that receives the guest, until the migration has ended. There may be two. If the QEMU
    // on alpha has stopped an idle guest too early, alpha sends the whole memory again, to a second QEMU on beta.
    let isOver = false;
    const over = (): void => void (isOver = true);
    attempt.then(over, over);
    while (!isOver) {
      const pid = guestOf(beta);
      if (pid !== undefined) killQuietly(pid);
      await pause(POLL_MS);
    }
    await expect(attempt).rejects.toMatchObject({ code: "MIGRATION_FAILED" });
    await works(alpha);
    await alpha.call("migrate", { domain: name, to: "beta" });
    await works(beta);
  });

  test("if QEMU is killed at the source during a migration, the domain can be started only there", async () => {
    const faults = new FaultLog(alpha);
    await alpha.call("arm-fault", { point: "source-memory-copy", action: "stall:1500" });
    const attempt = alpha.call("migrate", { domain: name, to: "beta" });
    attempt.catch(() => undefined);
    await faults.fired("source-memory-copy");
    process.kill(guestOf(alpha)!, "SIGKILL");
    await expect(attempt).rejects.toMatchObject({ code: "MIGRATION_FAILED" });
    expect(await stateOn(alpha)).toBe("crashed");
    await until("the destination tidied up", async () => (guestOf(beta) ? undefined : true));
    await alpha.call("start", { domain: name });
    await works(alpha);
  });

  test("if QEMU is killed at the source after all memory was sent, the domain arrives", async () => {
    const faults = new FaultLog(alpha);
    await alpha.call("arm-fault", { point: "source-freezing", action: "stall:1500" });
    const attempt = alpha.call("migrate", { domain: name, to: "beta" });
    await faults.fired("source-freezing");
    const course = new RegExp(`"domain":"${id}","event":"MIGRATION"[^\\n]*"status":"(\\w+)"`, "g");
    await until("the memory has left", async () => {
      const [, status] = [...(await readFile(alpha.logPath, "utf8")).matchAll(course)].at(-1)!;
      return status === "completed" ? true : undefined;
    });
    process.kill(guestOf(alpha)!, "SIGKILL");
    expect(await attempt).toMatchObject({ to: "beta" });
    await works(beta);
  });

  describe("with hooks", () => {
    async function install(host: ClusterHost, script: (hook: string) => string): Promise<void> {
      await mkdir(join(host.dataDir, "hooks"), { recursive: true });
      for (const hook of HOOKS) {
        const path = join(host.dataDir, "hooks", hook);
        await writeFile(path, `#!/bin/sh\n${script(hook)}\n`);
        await chmod(path, 0o755);
      }
    }

    afterEach(async () => {
      for (const host of stage.hosts) await rm(join(host.dataDir, "hooks"), { recursive: true, force: true });
    });

    test("each hook runs at its step of a migration, on the host that performs the step", async () => {
      for (const host of stage.hosts)
        await install(host, () => `cat >> ${stage.folder}/${name}-${host.name}`);
      await alpha.call("migrate", { domain: name, to: "beta" });
      const told = async (host: ClusterHost): Promise<Record<string, unknown>[]> => {
        const text = await readFile(join(stage.folder, `${name}-${host.name}`), "utf8").catch(() => "");
        return text.split("\n").flatMap((line) => (line === "" ? [] : [JSON.parse(line)]));
      };
      await until("all were told", async () => ((await told(alpha)).length === 3 ? true : undefined));
      const facts = { domain: id, name, from: "alpha", to: "beta", generation: 2 };
      expect(await told(alpha)).toEqual([
        expect.objectContaining({ hook: "pre-migrate", ...facts }),
        expect.objectContaining({ hook: "pre-freeze", ...facts }),
        expect.objectContaining({ hook: "post-migrate", ...facts }),
      ]);
      expect(await told(beta)).toEqual([
        expect.objectContaining({ hook: "post-resume", domain: id, to: "beta" }),
      ]);
    });

    test("a domain does not migrate if the hook pre-migrate fails", async () => {
      await install(alpha, (hook) => (hook === "pre-migrate" ? "echo not today; exit 1" : "exit 0"));
      const attempt = alpha.call("migrate", { domain: name, to: "beta" });
      await expect(attempt).rejects.toThrow("pre-migrate");
      await works(alpha);
    });
  });
});
