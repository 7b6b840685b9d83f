/** The source of a libvirt VM's migration is lost for good. The printed remedies must lead out. */

import { readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { afterEach, describe, expect, test } from "vitest";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { killProcessesWithin } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { bootSector, HAS_ASSEMBLER } from "../node/hypervisors/qemu/sector-guest.ts";
import { refusal, sojourn, sojournJson } from "./hosts.ts";
import { stallAt } from "./libvirt-disk-stage.ts";
import { qemuImg } from "./qcow2-images.ts";

const LACK = HAS_ASSEMBLER ? libvirtLacks() : "as and ld";
const WEB = { domain: "web" };
const XML = `<domain type='qemu'>
  <name>web</name><memory unit='MiB'>32</memory>
  <os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/><source file='${IMAGES}/web.qcow2'/><target dev='vda' bus='virtio'/>
    </disk>
    <serial type='pty'/><memballoon model='none'/>
  </devices>
</domain>`;

describe.skipIf(LACK !== undefined)(
  `a lost source with libvirt${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  () => {
    let libvirt: LibvirtHosts;
    let cluster: Cluster;
    let alpha: ClusterHost;
    let beta: ClusterHost;

    /** Starts the hosts, and the VM on alpha. */
    async function start(...others: string[]): Promise<void> {
      const names = ["beta", "alpha", ...others];
      libvirt = await LibvirtHosts.start(names);
      // A block that the guest writes again after it was sent is left for post-copy.
      const config = { faults: true, migration: { hotSendsMax: 1 } };
      cluster = await Cluster.start({ names, config, place: (name) => libvirt.place(name) });
      [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
      for (const { name, dataDir } of cluster.hosts) {
        await libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
        libvirt.reload(name);
      }
      const image = join(cluster.folder, "web");
      await writeFile(image, Buffer.concat([await bootSector()], 4 << 20));
      await qemuImg("convert", "-O", "qcow2", image, `${image}.qcow2`);
      await writeFile(`${image}.xml`, XML);
      await libvirt.run("alpha", "cp", `${image}.qcow2`, IMAGES);
      await libvirt.run("alpha", "virsh", `define ${image}.xml; start web`);
      await libvirt.run(
        "alpha",
        ...commandLine(["create", "--from-libvirt", "web", "--address", alpha.socketPath]),
      );
    }
    afterEach(() => cluster?.stop().finally(() => libvirt.stop()));

    const domainsOn = (host: ClusterHost) => libvirt.run(host.name, "virsh", "-q", "list", "--all");

    /** Waits until the guest has written all its eight blocks several times. */
    async function untilWritten(host: ClusterHost): Promise<void> {
      const writes = async (): Promise<number> =>
        Number(/wr_req (\d+)/.exec(await libvirt.run(host.name, "virsh", "domblkstat", "web", "vda"))![1]);
      const before = await writes();
      await until("the guest writes", async () => (await writes()) > before + 32);
    }

    /** Loses alpha at `point` of a migration to beta, and revokes it. */
    async function loseSourceAt(point: FaultPoint): Promise<void> {
      await alpha.call("arm-fault", { point, action: "kill" });
      const stall = await stallAt(alpha, "source-memory-copy");
      const ended = alpha.call("migrate", { ...WEB, to: "beta" }).catch(() => undefined);
      await stall.reached();
      await untilWritten(alpha);
      await stall.release();
      await ended;
      await alpha.kill9();
      killProcessesWithin(libvirt.namespace("alpha"));
      await sojournJson(beta, "revoke", "alpha", "--force");
    }

    test("a VM is given up in post-copy, adopted from its replica, and comes back", async () => {
      await start("gamma");
      const gamma = cluster.host("gamma");
      await sojournJson(alpha, "protect", "web", "--on", "gamma", "--every", "1h");
      await until("a point on gamma", async () => (await alpha.call("points", WEB))[0]?.point);
      await loseSourceAt("source-postcopy");
      await expect
        .poll(async () => (await sojourn(beta, "recover", "web")).stdout)
        .toContain("--purge --only-copy");
      await sojournJson(beta, "destroy", "web", "--purge", "--only-copy");
      expect(await domainsOn(beta)).not.toContain("web");

      await until(
        "gamma knows that no host has web",
        async () => (await gamma.call("show", WEB)).state !== "running",
      );
      await sojournJson(gamma, "recover", "web", "--adopt", "--reason", "alpha burned");
      await gamma.call("migrate", { ...WEB, to: "beta" });
      await untilWritten(beta);
      expect((await sojourn(beta, "purge")).stdout).toContain("given up in post-copy");
    });

    test("a backup is restored on the host whose paused guest waits for the handover", async () => {
      await start();
      const folder = join(cluster.folder, "backup");
      expect(await sojourn(alpha, "backup", "web", "--to", folder)).toMatchObject({ code: 0 });
      await loseSourceAt("source-before-handover-persist");
      expect(await domainsOn(beta)).toMatch(/web +paused/);
      const restore = ["restore", "web", "--from", folder, "--yes"];
      expect((await refusal(beta, restore, "RESTORE_REFUSED")).remedy).toContain("`virsh destroy web`");
      await libvirt.run("beta", "virsh", "destroy", "web");
      await sojournJson(beta, ...restore);
      await sojournJson(beta, "start", "web");
      await untilWritten(beta);
    });

    test("a VM with only a backup autostarts after a boot, but not on a host that was revoked meanwhile", async () => {
      await start();
      await cluster.formed();
      const sh = (script: string) => libvirt.run("alpha", "sh", "-ec", script);
      const boot = async () => {
        await alpha.kill9();
        await sh("virsh destroy web; rm -r /run/libvirt/sojourn-starts");
        await expect(sh("virsh start web")).rejects.toThrow("may have adopted");
      };
      await sojournJson(alpha, "backup", "web", "--to", join(cluster.folder, "backup"));
      await expect.poll(() => sh(`ls ${alpha.dataDir}/libvirt/defined`)).toContain(".copied");
      await alpha.restart();
      await boot();
      await alpha.start();
      await expect.poll(() => readFileSync(alpha.logPath, "utf8")).toContain("started in place of");
      await boot();
      await sojournJson(beta, "revoke", "alpha", "--force");
      await alpha.start();
      await expect.poll(() => readFileSync(alpha.logPath, "utf8")).toMatch(/has to wait.*from its backup/);
      await expect(sh("virsh start web")).rejects.toThrow("may have adopted");
    });
  },
);
