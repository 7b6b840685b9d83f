/** Tests `sojourn maintain` on two hosts whose reboots the lab simulates. `npm run testnet -- night` has the large runs. */

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { startTestGuest, type Vm, verifyAll } from "../../testnet/night/guests.ts";
import { Lab } from "../../testnet/night/lab.ts";
import type { Machine } from "../../testnet/night/machine.ts";
import { until } from "../../testnet/waiting.ts";
import { maySites } from "../privileges.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

const CAN_RUN = maySites() && spawnSync("unshare", ["--time", "true"]).status === 0;

describe.skipIf(!CAN_RUN)(
  "rolling maintenance (needs root, nft and time namespaces)",
  { timeout: 240_000 },
  () => {
    let lab: Lab;
    let alpha: Machine;
    let beta: Machine;
    let vms: Vm[];

    const hookRuns = (): Promise<true> => until("the hook runs", () => alpha.has("down") || undefined);
    const hostOf = async (domain: string): Promise<string> =>
      (await alpha.host.call("show", { domain })).hostName;

    beforeAll(async () => {
      lab = await Lab.start({ hosts: 2, spare: ["old"] });
      [alpha, beta] = lab.machines as [Machine, Machine];
      vms = [await startTestGuest("web", alpha)];
      await startTestGuest("off", alpha);
      await alpha.host.call("stop", { domain: "off" });
    }, 240_000);
    afterAll(() => lab?.stop());

    test("a run needs a right of its own, a way to service the host, and a confirmation", async () => {
      await alpha.host.call("allow", { host: "beta" });
      expect(await lab.type("beta", "maintain alpha --yes", 1)).toContain(
        "`sojourn allow beta --maintain` on alpha",
      );
      await alpha.host.call("disallow", { host: "beta" });
      expect(await lab.type("alpha", "allow beta --maintain")).toBe(
        "beta may have this host serviced or rebooted\n",
      );
      expect(await lab.type("beta", "maintain alpha --dry-run", 1)).toContain(
        "does not run as sojourn.service",
      );
      alpha.installHook("maintain");
      alpha.installHook("reboot");
      expect(await lab.type("beta", "maintain alpha", 1)).toMatch(/web +beta[\s\S]*not confirmed/);
      expect(await lab.type("beta", "maintain --status")).toContain("no maintenance run");
    });

    test("a guest outside Sojourn is an outage, and a run accepts only the risks that were seen", async () => {
      const [program = "", ...args] = lab.cluster.sites.within("alpha");
      const script = "exec -a qemu-system-x86_64 sh -c 'echo; read line' sh -name legacy";
      const guest = spawn(program, [...args, "bash", "-c", script]);
      await once(guest.stdout, "data");
      const request = { hosts: ["alpha"] };
      await expect(beta.host.call("maintain", request)).rejects.toThrow(
        "legacy runs on alpha outside Sojourn",
      );
      await expect(
        beta.host.call("maintain", { ...request, acceptOutage: true, accepted: [] }),
      ).rejects.toThrow("new risk");
      guest.kill();
      await once(guest, "exit");
    });

    test("a failed hook stops the run, and no restart of the daemon repeats it", async () => {
      alpha.set("fail", true);
      expect(await lab.type("beta", "maintain alpha --yes", 1)).toContain(
        "stopped at alpha: its maintain hook ended with exit code 7",
      );
      await alpha.host.restart();
      expect(await lab.type("alpha", "status", 1)).toContain("`sojourn maintain --resume` on beta");
      await lab.type("alpha", "undrain --back");
      await expect(alpha.host.call("start", { domain: "off" })).rejects.toMatchObject({
        code: "HOST_SERVICED",
      });
      await expect(beta.host.call("migrate", { domain: "web", to: "alpha" })).rejects.toMatchObject({
        code: "HOST_SERVICED",
      });
      expect([alpha.hookRuns, await hostOf("web")]).toEqual([1, "beta"]);
    });

    test("a resume repeats the hook; the reboot waits for consent, and the VMs for doctor", async () => {
      const waitsFor = (text: string): Promise<true> =>
        until(
          text,
          async () => (await beta.host.call("maintenance-runs", {}))[0]!.says.includes(text) || undefined,
        );
      const misnamed = join(alpha.host.dataDir, "hooks", "pre_migrate");
      alpha.set("fail", false);
      alpha.set("hold", true);
      await lab.type("beta", "maintain --resume --yes --detach");
      await hookRuns();
      await alpha.host.call("disallow", { host: "beta" });
      writeFileSync(misnamed, "");
      alpha.set("hold", false);
      await waitsFor("no longer lets beta maintain it");
      expect([alpha.reboots, alpha.has("reboot")]).toEqual([0, false]);
      await lab.allow("beta");
      await waitsFor("finds a new problem with hooks");
      expect(await hostOf("web")).toBe("beta");
      rmSync(misnamed);
      expect(await lab.type("beta", "maintain --follow")).toContain("Maintenance is done on alpha");
      await verifyAll(lab, vms, "home");
      expect([alpha.hookRuns, alpha.reboots]).toEqual([2, 1]);
      expect(await alpha.host.call("show", { domain: "off" })).toMatchObject({ generation: 1 });
    });

    test("any host ends a run: the hook finishes, and the VMs return without a reboot", async () => {
      alpha.set("hold", true);
      await lab.type("alpha", "maintain alpha --yes --detach");
      await hookRuns();
      const file = join(alpha.host.dataDir, "maintain.json");
      const backup = readFileSync(file);
      expect((await beta.host.call("end-maintain", {})).runs).toMatchObject([{ state: "ending" }]);
      expect(await hostOf("web")).toBe("beta");
      alpha.set("hold", false);
      expect(await lab.type("beta", "end maintain")).toMatch(
        /ended before it was done on alpha|no maintenance run/,
      );
      await verifyAll(lab, vms, "home");
      // An order that comes back from a backup is not carried out.
      await alpha.host.stop();
      writeFileSync(file, backup);
      rmSync(join(alpha.host.dataDir, "maintain"), { recursive: true });
      await alpha.host.start();
      await until("alpha learns its newer record", () => alpha.step === "ended" || undefined);
      expect([alpha.hookRuns, alpha.reboots]).toEqual([3, 1]);
    });

    test("`undrain` ends a maintenance that an ended run has left behind", async () => {
      const { id: run } = (await alpha.host.call("maintenance-runs", {}))[0]!;
      await alpha.host.call("maintenance", { on: true, run });
      expect(await lab.type("alpha", "undrain")).toBe("no VM is to be started\n");
      expect(await lab.type("alpha", "members")).not.toContain("in maintenance");
    });

    test.skipIf(whyMissing("b772e3d4") !== undefined)(
      "a host of a released version neither blocks a run, nor gets a VM",
      async () => {
        const { token } = await alpha.host.call("invite", {});
        const old = await lab.cluster.join("old", token, { build: await releasedProgram("b772e3d4") });
        await lab.cluster.formed();
        expect(await lab.type("beta", "maintain old --yes", 1)).toContain("install this version there");
        expect(await lab.type("beta", "maintain alpha --without beta --yes", 1)).toContain("web cannot move");
        expect(await lab.type("beta", "maintain alpha --yes")).toContain("note: old runs an earlier version");
        expect(await old.call("migrations", {})).toEqual([]);
        await verifyAll(lab, vms, "home");
      },
    );
  },
);
