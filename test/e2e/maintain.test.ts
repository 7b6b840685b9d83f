/** Tests `sojourn maintain` on two hosts whose reboots the lab simulates. `npm run testnet -- night` has the large runs. */

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import {
  closeSync,
  existsSync,
  mkdirSync,
  openSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { executableOf } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { fill } from "../../testnet/labs/night/faults.ts";
import { startTestGuest, type Vm, verifyAll } from "../../testnet/labs/night/guests.ts";
import { Lab } from "../../testnet/labs/night/lab.ts";
import type { Machine } from "../../testnet/labs/night/machine.ts";
import { maySites } from "../privileges.ts";
import { flipBit } from "../rot.ts";
import { createDomain, vbdPath } from "./hosts.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

const CAN_RUN = maySites() && spawnSync("unshare", ["--time", "true"]).status === 0;

describe.skipIf(!CAN_RUN)("rolling maintenance (needs root, nft and time namespaces)", () => {
  let lab: Lab;
  let alpha: Machine;
  let beta: Machine;
  let vms: Vm[];

  const hookRuns = (): Promise<true> => until("the hook runs", () => alpha.has("down") || undefined);
  const hostOf = async (domain: string): Promise<string> =>
    (await alpha.host.call("show", { domain })).hostName;
  const waitsFor = (text: string): Promise<true> =>
    until(
      text,
      async () => (await beta.host.call("maintenance-runs", {}))[0]?.says.includes(text) || undefined,
    );
  const crash = async (host: ClusterHost, domain: string): Promise<void> => {
    process.kill((await host.call("show", { domain })).guest!.pid as number, "SIGKILL");
    await until(
      "the crash",
      async () => (await host.call("show", { domain })).state === "crashed" || undefined,
    );
  };

  beforeAll(async () => {
    lab = await Lab.start({ hosts: 2, hasSmallDisks: true, spare: ["old", "last"] });
    [alpha, beta] = lab.machines as [Machine, Machine];
    vms = [await startTestGuest("web", alpha)];
    await startTestGuest("off", alpha);
    await alpha.host.call("stop", { domain: "off" });
  });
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
    await expect(beta.host.call("maintain", request)).rejects.toThrow("legacy runs on alpha outside Sojourn");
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
    await lab.type("alpha", "undrain --back", 1);
    expect(await lab.type("beta", "drain --to alpha --dry-run", 1)).toContain("web cannot move: alpha");
    await lab.type("beta", "drain --to alpha", 1);
    await lab.type("beta", "undrain");
    await expect(alpha.host.call("start", { domain: "off" })).rejects.toMatchObject({
      code: "HOST_SERVICED",
    });
    await expect(beta.host.call("migrate", { domain: "web", to: "alpha" })).rejects.toMatchObject({
      code: "HOST_SERVICED",
    });
    expect([alpha.hookRuns, await hostOf("web")]).toEqual([1, "beta"]);
  });

  test("a resume repeats the hook; the reboot waits for consent, and the VMs for doctor", async () => {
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
    // Only a boot clears this flag, and the next test would take it for its own hook.
    alpha.set("down", false);
  });

  test("`undrain` ends a maintenance that an ended run has left behind", async () => {
    const { id: run } = (await alpha.host.call("maintenance-runs", {}))[0]!;
    await alpha.host.call("maintenance", { on: true, run });
    expect(await lab.type("alpha", "undrain")).toBe("no VM is to be started\n");
    expect(await lab.type("alpha", "members")).not.toContain("in maintenance");
  });

  test("the plan has the guards of a migration, and those of the way home", async () => {
    const disk = openSync((await alpha.host.call("show", { domain: "off" })).vbdFiles![0]!.path, "r+");
    const plan = await lab.type("alpha", "drain --to beta --all --dry-run", 1).finally(() => closeSync(disk));
    expect(plan).toContain("off cannot move");
    const hook = join(alpha.host.dataDir, "hooks", "pre-migrate");
    mkdirSync(join(hook, ".."), { recursive: true });
    writeFileSync(hook, "#!/bin/sh\n", { mode: 0o644 });
    expect(await lab.type("alpha", "drain --to beta --dry-run", 1)).toContain(`chmod +x ${hook}`);
    rmSync(hook);
    const standIn = join(beta.host.dataDir, "hooks", "pre-migrate");
    mkdirSync(dirname(standIn), { recursive: true });
    writeFileSync(standIn, "#!/bin/sh\n", { mode: 0o644 });
    expect(await lab.type("alpha", "maintain alpha --dry-run", 1)).toMatch(
      new RegExp(`could not send the VM back.*chmod \\+x ${standIn}`),
    );
    rmSync(standIn);
    await lab.type("alpha", "protect web --on beta --every 1h --keep 3");
    const filler = fill(alpha);
    expect(await lab.type("alpha", "maintain alpha --dry-run", 1)).toContain("it could not return");
    rmSync(filler);
    await lab.type("alpha", "maintain alpha --dry-run");
    await lab.type("alpha", "end replication web");
  });

  test("a host that is drained after the plan was made stays in maintenance", async () => {
    const [hooks, go] = [join(beta.host.dataDir, "hooks"), join(lab.cluster.folder, "go")];
    mkdirSync(hooks, { recursive: true });
    writeFileSync(join(hooks, "maintain"), `#!/bin/sh\nuntil [ -e '${go}' ]; do sleep 0.1; done\n`, {
      mode: 0o755,
    });
    await lab.type("beta", "maintain beta alpha --yes --detach");
    await alpha.host.call("maintenance", { on: true });
    writeFileSync(go, "");
    await lab.type("beta", "maintain --follow");
    expect(await lab.type("alpha", "status")).toContain("`sojourn undrain` on alpha ends it");
    await lab.type("alpha", "undrain");
    await verifyAll(lab, vms, "home");
  });

  test("a run that ends an earlier drain starts the VMs that this drain has shut down, and no others", async () => {
    const hooks = join(beta.host.dataDir, "hooks");
    mkdirSync(hooks, { recursive: true });
    writeFileSync(join(hooks, "maintain"), "#!/bin/sh\n", { mode: 0o755 });
    for (const name of ["quiet", "unused"])
      await createDomain(beta.host, name, { fillBytes: 2 ** 20, workload: "idle" });
    await beta.host.call("stop", { domain: "unused" });
    await lab.type("beta", "drain");
    await lab.type("beta", "maintain beta --yes");
    expect((await beta.host.call("show", { domain: "quiet" })).state).toBe("running");
    expect((await beta.host.call("show", { domain: "unused" })).state).toBe("shutoff");
    await beta.host.call("destroy", { domain: "quiet" });
    for (const domain of ["quiet", "unused"]) await beta.host.call("purge", { domain, onlyCopy: true });
  });

  test("a run waits for a backup both ways, and puts each VM back as it was, unless an operator decides otherwise", async () => {
    const backUp = async ({ host }: Machine, domain: string): Promise<() => Promise<unknown>> => {
      const [id, served] = [crypto.randomUUID(), Promise.withResolvers()];
      const confirmed = host.call("backup", { id, domain }, { onEvent: served.resolve });
      await Promise.race([served.promise, confirmed]);
      return () => Promise.all([host.call("end-backup", { id }), confirmed]);
    };
    for (const name of ["earlier", "dies", "halted", "let", "stopped"])
      await createDomain(alpha.host, name, { fillBytes: 2 ** 20, workload: "idle" });
    await alpha.host.call("maintenance", { on: true });
    await alpha.host.call("migrate", { domain: "earlier", to: "beta" });
    // The turn of a drained host would fetch this VM, so the plan checks that way, too.
    await beta.host.call("label", { domain: "earlier", requires: { rack: "b" } });
    expect(await lab.type("alpha", "maintain alpha --dry-run", 1)).toContain(
      "earlier could not return to alpha: it lacks the label rack=b",
    );
    await beta.host.call("label", { domain: "earlier", requires: { rack: null } });
    await alpha.host.call("maintenance", { on: false });
    // The rule is broken at home already.
    await beta.host.call("label-host", { labels: { site: "b" } });
    await alpha.host.call("label", { domain: "web", requires: { site: "b" } });
    const endFirst = await backUp(alpha, "web");
    alpha.set("hold", true);
    expect(await lab.type("alpha", "maintain alpha --yes --detach")).toContain("waits: a backup");
    await waitsFor("a backup");
    await alpha.host.call("stop", { domain: "halted", drain: true });
    await endFirst();
    await hookRuns();
    await crash(beta.host, "dies");
    await beta.host.call("label", { domain: "let", home: null });
    await beta.host.call("stop", { domain: "stopped", drain: true });
    const endSecond = await backUp(beta, "web");
    alpha.set("hold", false);
    await waitsFor("of web on beta is not over");
    // The unit runs this after the boot, and may be slower than the turn.
    expect(await lab.type("alpha", "undrain --crashed --back", 1)).toContain("is fetching alpha's VMs");
    await endSecond();
    const verdict = /done on alpha; let stays on beta.*; dies had crashed, and was started again/;
    expect(await lab.type("beta", "maintain --follow")).toMatch(verdict);
    expect(await lab.type("beta", "maintain --resume")).toMatch(verdict);
    const rows = await alpha.host.call("list", {});
    expect(rows.map(({ name, state, hostName }) => `${name} ${state} ${hostName}`).sort()).toEqual([
      "dies running alpha",
      "earlier running beta",
      "halted running alpha",
      "let running beta",
      "off shutoff alpha",
      "stopped running alpha",
      "web running alpha",
    ]);
    await alpha.host.call("label", { domain: "web", requires: { site: null } });
    for (const domain of ["dies", "halted", "stopped"]) await alpha.host.call("destroy", { domain });
    for (const domain of ["earlier", "let"]) await beta.host.call("destroy", { domain });
    await verifyAll(lab, vms, "home");
  });

  test("a run's result names a VM that has lost a replication meanwhile, and no other", async () => {
    await createDomain(alpha.host, "kept", { fillBytes: 2 ** 20, workload: "idle" });
    for (const name of ["web", "kept"]) await lab.type("alpha", `protect ${name} --on beta --every 1h`);
    alpha.set("hold", true);
    await lab.type("alpha", "maintain alpha --yes --detach");
    await hookRuns();
    // The files that the replication leaves on alpha must not keep the VMs from coming home.
    await lab.type("beta", "protect web --on alpha --every 10s --keep 3");
    await until(
      "an older point",
      async () => (await beta.host.call("points", { domain: "web" }))[0]?.kept?.[1],
    );
    await lab.type("beta", "end replication web");
    await until("left-over files", async () =>
      (await alpha.host.call("left-over", {})).find(({ reason }) => reason.includes("replication")),
    );
    alpha.set("hold", false);
    expect(await lab.type("beta", "maintain --follow")).toMatch(
      /done on alpha; web is no longer replicated to beta\.?\n/,
    );
    await lab.type("alpha", "end replication kept");
    await alpha.host.call("destroy", { domain: "kept" });
  });

  test("a run's result names a VM that it has moved with a block in doubt", async () => {
    const domain = "doubted";
    await createDomain(alpha.host, domain, { fillBytes: 2 ** 20, workload: "idle" });
    await alpha.host.call("protect", { domain, host: "beta", everyMs: 3_600_000 });
    await until("a point", async () => (await alpha.host.call("points", { domain }))[0]?.point);
    flipBit(await vbdPath(alpha.host, domain), 1 << 19);
    await until("the conflict", async () => !(await alpha.host.call("check", { domain })).ok || undefined);
    expect(await lab.type("beta", "maintain alpha --yes")).toMatch(
      /done on alpha; a check has found a conflict in the disks of doubted/,
    );
    await lab.type("alpha", "end replication doubted");
    await alpha.host.call("destroy", { domain });
  });

  test.skipIf(whyMissing("46c5462d") !== undefined)(
    "this version finishes a turn that 0.6.0 began, whose hook has updated it",
    async () => {
      const [link, hold] = [join(lab.cluster.folder, "program"), join(lab.cluster.folder, "hold")];
      symlinkSync(dirname((await releasedProgram("46c5462d")).executable), link);
      const { token } = await alpha.host.call("invite", {});
      const last = await lab.cluster.join("last", token, { build: { executable: join(link, "bin.js") } });
      await lab.cluster.formed();
      for (const name of ["lives", "crashes"])
        await createDomain(last, name, { fillBytes: 2 ** 20, workload: "idle" });
      const update = `ln -sfn '${dirname(executableOf("sources"))}' '${link}'`;
      const hook = `#!/bin/sh\n${update}; touch '${hold}'; while [ -e '${hold}' ]; do sleep 0.1; done\n`;
      mkdirSync(join(last.dataDir, "hooks"), { recursive: true });
      writeFileSync(join(last.dataDir, "hooks", "maintain"), hook, { mode: 0o755 });
      await lab.type("last", "maintain last --yes --detach");
      await until("the update", () => existsSync(hold) || undefined);
      await crash(lab.cluster.host((await last.call("show", { domain: "crashes" })).hostName), "crashes");
      await last.restart();
      rmSync(hold);
      expect(await lab.type("last", "maintain --follow")).toContain("done on last; crashes had crashed");
      for (const domain of ["lives", "crashes"]) {
        expect(await last.call("show", { domain })).toMatchObject({ state: "running", hostName: "last" });
        await last.call("destroy", { domain });
      }
    },
  );
});
