/**
 * Two hosts with a real libvirt each, whose operator replaces the files of disks. The guests have no operating system:
 * the test writes through their devices.
 */

import { existsSync, readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { afterAll, afterEach, beforeAll, describe, expect, it, onTestFinished } from "vitest";
import { watchGuests } from "../../node/hypervisors/libvirt/guest-watch.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { variants } from "../seeded.ts";

const LACK = libvirtLacks();
const PATIENCE_MS = 300_000;
/** The first byte of the disk with which a VM begins, of the file that replaces it, and the byte that the guest writes. */
const [FIRST, NEXT, WRITTEN] = ["11", "22", "77"];

describe.skipIf(LACK !== undefined)(
  `replaced disks of libvirt${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  { timeout: PATIENCE_MS },
  () => {
    let libvirt: LibvirtHosts;
    let cluster: Cluster;
    let alpha: ClusterHost;
    let beta: ClusterHost;
    let count = 0;
    let domain: string;
    let format: string;
    let disk: string;
    let next: string;

    beforeAll(async () => {
      libvirt = await LibvirtHosts.start(["alpha", "beta"]);
      const place = (name: string): ReturnType<LibvirtHosts["place"]> => libvirt.place(name);
      cluster = await Cluster.start({ names: ["alpha", "beta"], place, config: { faults: true } });
      [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
      for (const { name, dataDir } of cluster.hosts) {
        await libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
        libvirt.reload(name);
      }
    }, PATIENCE_MS);

    afterEach(async () => {
      for (const host of cluster.hosts) {
        await host.call("unprotect", { domain }).catch(() => undefined);
        await host.call("destroy", { domain }).catch(() => undefined);
      }
    });

    afterAll(async () => {
      await cluster?.stop();
      await libvirt?.stop();
    });

    const sh = (script: string, { name } = alpha): Promise<string> => libvirt.run(name, "sh", "-ec", script);
    const sojourn = (...args: string[]): Promise<string> =>
      libvirt.run("alpha", ...commandLine([...args, "--address", alpha.socketPath]));
    const restart = (between: string, host = alpha): Promise<string> =>
      sh(`virsh destroy ${domain}; ${between}; virsh start ${domain}`, host);
    const image = (path: string, byte: string, size = "8M"): string =>
      `qemu-img create -f ${format} ${path} ${size}; qemu-io -f ${format} -c 'write -P 0x${byte} 0 64k' ${path}`;
    const migrate = (from = alpha, to = beta): Promise<unknown> =>
      from.call("migrate", { domain, to: to.name });
    const pathOn = async (host: ClusterHost): Promise<string> =>
      (await host.call("show", { domain })).vbdFiles![0]!.path;

    /** Starts and registers a new VM on alpha. `prepare` returns a script that runs before the start. */
    async function create(as: string, prepare = (): string => ":"): Promise<void> {
      [domain, format] = [`vm${++count}`, as];
      [disk, next] = [`${IMAGES}/${domain}`, `${IMAGES}/${domain}-next`];
      await writeFile(
        libvirt.path("alpha", "/var/tmp/vm.xml"),
        `<domain type='qemu'><name>${domain}</name><memory unit='MiB'>32</memory>
        <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
        <devices><disk type='file' device='disk'><driver name='qemu' type='${format}'/>
          <source file='${disk}'/><target dev='vda' bus='virtio'/></disk></devices></domain>`,
      );
      await sh(`${image(disk, FIRST)}; ${image(next, NEXT)}; ${prepare()}`);
      await libvirt.virsh("alpha", `define /var/tmp/vm.xml; start ${domain}`);
      await cluster.formed();
      await sojourn("create", "--from-libvirt", domain);
    }

    async function guestWrites({ name } = alpha): Promise<void> {
      for (const command of [`write -P 0x${WRITTEN} 2M 64k`, "flush"]) {
        const line = `qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend "${command}"`;
        await libvirt.virsh(name, "qemu-monitor-command", domain, "--hmp", line);
      }
    }

    /** Returns the image's first byte, and the one where the guest writes. */
    async function bytesOn(host: ClusterHost, path?: string): Promise<string[]> {
      const said = await sh(
        `qemu-io -r -U -f ${format} -c 'read -v 0 1' -c 'read -v 2M 1' ${path ?? (await pathOn(host))}`,
        host,
      );
      return [...said.matchAll(/^[0-9a-f]{8}: +(\w\w)/gm)].map(([, byte]) => byte!);
    }

    async function backedUp(): Promise<string[]> {
      await sojourn("backup", domain, "--to", `/var/tmp/${domain}`);
      return bytesOn(alpha, `/var/tmp/${domain}/vda.${format}`);
    }

    const protect = (): Promise<unknown> => alpha.call("protect", { domain, host: "beta", everyMs: 10_000 });

    /** Waits for a recovery point that is taken after `sinceMs`, and returns the replica's bytes. */
    async function replicated(sinceMs = Date.now()): Promise<string[]> {
      await until("beta has a new point", async () => {
        const at = (await alpha.call("show", { domain })).protection?.[0]?.point?.at;
        return at !== undefined && Date.parse(at) >= sinceMs ? true : undefined;
      });
      return bytesOn(beta);
    }

    /** Begins `work`, and runs `meanwhile` while alpha waits at the fault point. Returns the result of `work`. */
    async function stalled<T>(
      point: string,
      work: () => Promise<T>,
      meanwhile: () => Promise<unknown>,
    ): Promise<T> {
      const logStart = readFileSync(alpha.logPath).length;
      await alpha.call("arm-fault", { point, action: `stall:${PATIENCE_MS}` });
      const result = work();
      result.catch(() => undefined);
      await until(
        point,
        () => readFileSync(alpha.logPath).includes("fault point fires", logStart) || undefined,
      );
      await meanwhile();
      await alpha.call("arm-fault", { point, action: "release" });
      return result;
    }

    /** Types the commands with which `status` says that the guest's disk is kept. */
    async function keepGuestsDisk(): Promise<void> {
      const problem = async () =>
        (await alpha.call("status", {})).wants.find(
          (want) => want.code === "DISK_REPLACED" && want.domain === domain,
        );
      const { remedy = "", isUrgent } = (await problem())!;
      expect(isUrgent).toBe(true);
      // libvirt may have another name for the VM.
      expect(remedy).not.toContain(`virsh suspend ${domain}`);
      for (const [, command = ""] of remedy.split("; ")[0]!.matchAll(/`(.*?)`/g))
        await (command.startsWith("sojourn") ? sojourn(...command.split(" ").slice(1)) : sh(command));
    }

    it.each([
      // `cp` keeps the file, and the others give the path another one.
      ["raw", "cp"],
      ...variants<[string, string]>([
        ["qcow2", "mv"],
        ["raw", "mv"],
        ["qcow2", "ln -sf"],
      ]),
    ])(
      "a %s disk that `%s` replaces between two boots is backed up, replicated and migrated",
      async (as, command) => {
        await create(as);
        await protect();
        expect([await replicated(0), await backedUp()]).toEqual([
          [FIRST, "00"],
          [FIRST, "00"],
        ]);
        await restart(`${command} ${next} ${disk}`);
        await guestWrites();
        const writtenAtMs = Date.now();
        expect(await backedUp()).toEqual([NEXT, WRITTEN]);
        expect(await replicated(writtenAtMs)).toEqual([NEXT, WRITTEN]);
        await migrate();
        expect(await bytesOn(beta)).toEqual([NEXT, WRITTEN]);
      },
    );

    it("after `virsh start` or autostart, a backup reads only the changes, unless a write was missed", async () => {
      const backUp = async (): Promise<{ isWhole: boolean; bytes: string[] }> => {
        const { since } = JSON.parse(await sojourn("backup", domain, "--to", `/var/tmp/${domain}`, "--json"));
        return { isWhole: since === undefined, bytes: await bytesOn(alpha, `/var/tmp/${domain}/vda.raw`) };
      };
      const start = (): Promise<string> => sh(`virsh start ${domain}`);
      const startBeforeDaemon = async (meanwhile?: () => Promise<void>): Promise<void> => {
        await alpha.call("destroy", { domain });
        await alpha.stop();
        await start();
        await meanwhile?.();
        await alpha.start();
      };
      await create("raw");
      await backUp();
      await alpha.call("destroy", { domain });
      await start();
      expect(await backUp()).toEqual({ isWhole: false, bytes: [FIRST, "00"] });

      await startBeforeDaemon(guestWrites);
      expect(await backUp()).toEqual({ isWhole: true, bytes: [FIRST, WRITTEN] });

      // This write restores the file's time, and changes no block that is always sampled.
      await alpha.call("destroy", { domain });
      await sh(
        `touch -r ${disk} ${next}; qemu-io -f raw -c 'write -P 0x${NEXT} 2M 4k' ${disk}; touch -r ${next} ${disk}`,
      );
      await start();
      expect(await backUp()).toEqual({ isWhole: true, bytes: [FIRST, NEXT] });

      await startBeforeDaemon();
      await guestWrites();
      expect(await backUp()).toEqual({ isWhole: false, bytes: [FIRST, WRITTEN] });
    });

    it("a replica keeps its point if the disk is overwritten just before `virsh start`", async () => {
      await create("raw");
      await protect();
      await replicated(0);
      await alpha.call("destroy", { domain });
      await alpha.stop();
      await sh(`cp ${next} ${disk}; virsh start ${domain}`);
      await alpha.start();
      await until("beta names the point that it keeps", async () =>
        (await beta.call("status", {})).wants.find(
          (want) => want.code === "COPY_NEWER" && want.domain === domain,
        ),
      );
    });

    it("a VM stays on its host if a hook at the destination writes to its disk", async () => {
      await create("raw");
      await migrate();
      await guestWrites(beta);
      const hook = "/etc/libvirt/hooks/qemu.d/writes";
      const write = `qemu-io -f raw -c 'write -P 0x${NEXT} 0 4k' ${disk}`;
      await writeFile(libvirt.path("alpha", hook), `#!/bin/sh\n[ "$2" != prepare ] || ${write} >&2\n`, {
        mode: 0o755,
      });
      await expect(migrate(beta, alpha))
        .rejects.toThrow(`has written to ${disk}`)
        .finally(() => sh(`rm ${hook}`));
      await migrate(beta, alpha);
      expect(await bytesOn(alpha)).toEqual([FIRST, WRITTEN]);
    });

    it("a VM that was registered while it ran is replicated to the host that it has left, with only the changes", async () => {
      const scatter = (): string =>
        `truncate -s 32G ${disk}; for n in $(seq 31); do dd if=/dev/urandom of=${disk} bs=1M seek=$((n * 1024)) count=1 conv=notrunc; done`;
      const readBytes = (): number =>
        Number(/^rchar: (\d+)/.exec(readFileSync(`/proc/${alpha.pids()[1]}/io`, "utf8"))![1]);
      await create("raw", scatter);
      await migrate();
      await guestWrites(beta);
      const before = readBytes();
      await beta.call("protect", { domain, host: "alpha", everyMs: 3_600_000 });
      await until(
        "alpha has a point",
        async () => (await beta.call("show", { domain })).protection?.[0]?.point,
      );
      expect(readBytes() - before).toBeLessThan(16 << 20);
      expect(await bytesOn(alpha, disk)).toEqual([FIRST, WRITTEN]);
    });

    it("after a boot, the daemon makes up for an autostart that the hook has held back", async () => {
      await create("raw");
      await protect();
      await replicated(0);
      await alpha.stop();
      await sh(`virsh destroy ${domain}; rm -r /run/libvirt/sojourn-starts`);
      await expect(sh(`virsh start ${domain}`)).rejects.toThrow("may have adopted");
      await alpha.start();
      await until(
        "the guest runs",
        async () => (await sh(`virsh domstate ${domain}`)).includes("running") || undefined,
      );
    });

    it("a VM stays if it is edited while it is frozen", async () => {
      await create("raw");
      const edit = (): Promise<string> => sh(`virsh desc ${domain} --config late`);
      await expect(stalled("source-frozen", migrate, edit)).rejects.toThrow("its settings were changed");
      await migrate();
      await expect.poll(() => sh(`virsh desc ${domain} --config`, beta)).toContain("late");
    });

    it("an edit on the former host after the handover is reported and kept, and only such an edit", async () => {
      await create("raw");
      const kept = `${alpha.dataDir}/libvirt/defined/${(await sh(`virsh domuuid ${domain}`)).trim()}.edited.xml`;
      await migrate();
      await migrate(beta, alpha);
      expect(existsSync(kept)).toBe(false);
      const edit = () => sh(`virsh desc ${domain} --config late`);
      const said = await stalled("source-resumed", () => sojourn("migrate", domain, "beta"), edit);
      expect(said).toContain("came after the handover");
      expect(said).toContain(kept);
      expect(readFileSync(kept, "utf8")).toContain("<description>late<");
      expect(readFileSync(alpha.logPath, "utf8")).toContain(kept);
      await migrate(beta, alpha);
      expect(await migrate()).not.toHaveProperty("lateEdit");
    });

    it("a VM with a shared disk and a shared folder is saved without them, and keeps them in a restore", async () => {
      const parts = `<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='${IMAGES}/shared'/><target dev='vdb'/><shareable/></disk><filesystem><source dir='/var/tmp'/><target dir='media'/></filesystem>`;
      await create(
        "raw",
        () => `truncate -s 1M ${IMAGES}/shared; sed -i "s|</devices>|${parts}&|" /var/tmp/vm.xml`,
      );
      expect(await backedUp()).toEqual([FIRST, "00"]);
      await protect();
      await replicated(0);
      const lack = "lacks what the guest wrote to vdb, and the shared folder media";
      const said = await sojourn("restore", domain, "--from", `/var/tmp/${domain}`, "--yes", "--force");
      expect([said.includes(lack), said.includes("cannot be kept")], said).toEqual([true, false]);
      expect(await sh(`virsh dumpxml --inactive ${domain}`)).toMatch(/<shareable\/>.*<filesystem/s);
    });

    it("starts and ends are reported by events, also after libvirt has restarted", async () => {
      await create("raw");
      const uuid = await libvirt.virsh("alpha", "domuuid", domain);
      const reports: (string | undefined)[] = [];
      const reported = (length: number): Promise<boolean> =>
        until("a report", () => reports.length >= length || undefined);
      const watch = new AbortController();
      onTestFinished(() => watch.abort());
      void watchGuests(
        libvirt.socketFolder("alpha"),
        (which, only) => only ?? reports.push(which),
        watch.signal,
      );
      await reported(1);
      await libvirt.killLibvirt("alpha");
      await libvirt.startLibvirt("alpha");
      await reported(2);
      await restart(`mv ${next} ${disk}`);
      await reported(4);
      expect(reports).toEqual([undefined, undefined, uuid, uuid]);
      expect(await backedUp()).toEqual([NEXT, "00"]);
    });

    it("other hosts learn at once that a guest which arrived paused is resumed, also after a restart of the daemon", async () => {
      await create("raw");
      await sh(`virsh suspend ${domain}`);
      await migrate();
      await beta.restart();
      const state = async () => (await alpha.call("show", { domain })).state;
      await expect.poll(state).toBe("suspended");
      await sh(`virsh resume ${domain}`, beta);
      // The regular check would notice it after 30 s.
      await expect.poll(state, { timeout: 20_000 }).toBe("running");
    });

    it("the way back brings a larger file that has replaced the disk", async () => {
      await create("raw");
      await migrate();
      await restart(`${image(next, NEXT, "12M")}; mv ${next} ${await pathOn(beta)}`, beta);
      await guestWrites(beta);
      await migrate(beta, alpha);
      expect(await bytesOn(alpha)).toEqual([NEXT, WRITTEN]);
      expect(await sh(`stat --format=%s ${disk}`)).toBe(`${12 << 20}`);
    });

    it("a smaller file is refused until it is enlarged", async () => {
      await create("raw");
      await restart(`truncate -s 4M ${next}; mv ${next} ${disk}`);
      await guestWrites();
      await expect(migrate()).rejects.toMatchObject({ code: "VBD_RESIZED" });
      await sh(`truncate -s 8M ${disk}`);
      await migrate();
      expect(await bytesOn(beta)).toEqual([NEXT, WRITTEN]);
    });

    it("a guest that is restarted during a migration stays, and moves with its new disk next time", async () => {
      await create("raw");
      const replace = (): Promise<void> => restart(`mv ${next} ${disk}`).then(() => guestWrites());
      await expect(stalled("source-precopy", migrate, replace)).rejects.toThrow(/ended/);
      await migrate();
      expect(await bytesOn(beta)).toEqual([NEXT, WRITTEN]);
    });

    it("a recovery point during which the guest is restarted does not count", async () => {
      await create("qcow2");
      await stalled("source-point-sending", protect, () =>
        restart(`mv ${next} ${disk}`).then(() => guestWrites()),
      );
      expect(await replicated(0)).toEqual([NEXT, WRITTEN]);
    });

    it.each(
      variants([
        ["raw", "renamed over", (): string => `mv ${next} ${disk}`],
        ["qcow2", "deleted", (): string => `rm ${disk}`],
        ["qcow2", "renamed", (): string => `mv ${disk} ${disk}-old; mv ${next} ${disk}`],
      ]),
    )("a running guest keeps a %s disk that is %s, and the remedy saves it", async (as, _how, script) => {
      await create(as);
      await sh(script());
      await expect(migrate()).rejects.toMatchObject({ code: "VBD_REPLACED" });
      await expect(backedUp()).rejects.toThrow("is no longer the disk");
      await guestWrites();
      await keepGuestsDisk();
      await migrate();
      expect(await bytesOn(beta)).toEqual([FIRST, WRITTEN]);
    });

    it.each(["qcow2", "raw"])("a deleted %s disk is put back when `virsh` ends its guest", async (as) => {
      await create(as);
      await sh(`rm ${disk}`);
      await guestWrites();
      await sh(`virsh destroy ${domain}`);
      await until("the file is back", () => existsSync(libvirt.path("alpha", disk)) || undefined);
      await alpha.call("start", { domain });
      await migrate();
      expect(await bytesOn(beta)).toEqual([FIRST, WRITTEN]);
    });

    it.each(variants(["qcow2", "raw"]))(
      "a guest keeps a %s disk that is renamed over during a point, also if the daemon dies",
      async (as) => {
        await create(as);
        await stalled("source-point-sending", protect, () => sh(`mv ${next} ${disk}`));
        expect(await replicated(0)).toEqual([FIRST, "00"]);
        await alpha.kill9();
        await alpha.start();
        await guestWrites();
        expect(await bytesOn(alpha)).toEqual([NEXT, "00"]);
        await keepGuestsDisk();
        expect(await backedUp()).toEqual([FIRST, WRITTEN]);
      },
    );

    it("a file that `blockcopy` has left is no replaced disk, also while the next job keeps the records old", async () => {
      await create("raw");
      await alpha.kill9();
      const copy = `virsh blockcopy ${domain} vda --format raw --transient-job --wait --dest ${disk}`;
      await sh(`${copy}-2 --pivot; ${copy}-3`);
      await alpha.start();
      await guestWrites();
      await expect(backedUp()).rejects.toThrow("a block job");
      const { wants } = await alpha.call("status", {});
      expect(wants.filter(({ code }) => code === "DISK_REPLACED")).toEqual([]);
      await sh(`virsh blockjob ${domain} vda --pivot`);
      expect(await backedUp()).toEqual([FIRST, WRITTEN]);
    });

    it("a link that is retargeted while the daemon is down is noticed, and so is a restart on its new target", async () => {
      await create("raw", () => `mv ${disk} ${disk}-target; ln -s ${disk}-target ${disk}`);
      await alpha.stop();
      await sh(`ln -sf ${next} ${disk}`);
      await guestWrites();
      await alpha.start();
      await expect(backedUp()).rejects.toThrow(`its guest uses ${disk}-target`);
      await keepGuestsDisk();
      expect(await backedUp()).toEqual([FIRST, WRITTEN]);
      await alpha.stop();
      await restart(`ln -sf ${next} ${disk}`);
      await alpha.start();
      expect(await backedUp()).toEqual([NEXT, "00"]);
    });

    it("a guest that was started on a replaced base image does not move to the former one", async () => {
      await create(
        "qcow2",
        () => `mv ${disk} ${disk}-base; qemu-img create -f qcow2 -F qcow2 -b ${disk}-base ${disk}`,
      );
      await restart(`mv ${next} ${IMAGES}/sojourn-layer-*`);
      await expect(migrate()).rejects.toMatchObject({ code: "LAYER_CHANGED" });
    });
  },
);
