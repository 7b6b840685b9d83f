/** Moves, adopts and fails over VMs onto copies that have gone bad, with real daemons. */

import { randomBytes } from "node:crypto";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { CopyCheck } from "../../node/contract/api.ts";
import { renewedIdentity } from "../../node/data/check/own-writes.ts";
import { LevelMetadata } from "../../storage/metadata/metadata.ts";
import type { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { flipBit } from "../rot.ts";
import { losePower, refusal, sojourn, sojournJson } from "./hosts.ts";
import { qemuImg } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";
import { joinedHost, shareCluster } from "./shared-cluster.ts";

const PATIENCE_MS = 400_000;
const MIB = 2 ** 20;

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;
let domain: string;

const config = { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" }, restart: { afterBootMs: 0 } };
shareCluster({ names: ["alpha", "beta", "gamma"], config }, (started, name) => {
  [cluster, domain] = [started, name];
  [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
});

/** A VM on alpha, whose guest leaves its disk of random bytes alone. */
class Stage {
  readonly contents = randomBytes(16 * MIB).fill(0, 0, 512);
  #id = "";

  async start(hypervisor = "wasm"): Promise<void> {
    writeFileSync(this.diskOn(alpha), this.contents);
    await sojournJson(
      alpha,
      "create",
      domain,
      "--hypervisor",
      hypervisor,
      "--memory",
      "32MiB",
      "--disk",
      `root=${this.diskOn(alpha)}`,
    );
    this.#id = (await alpha.call("show", { domain })).id;
  }

  diskOn({ name, dataDir }: ClusterHost): string {
    return name === "alpha"
      ? join(dataDir, "..", `${domain}.raw`)
      : hostPaths(dataDir).vbdFile(this.#id, "root");
  }

  isSound(host: ClusterHost): boolean {
    return readFileSync(this.diskOn(host)).equals(this.contents);
  }

  /** Flips a bit as below the file system: the host's record of the file's times still fits. */
  async rot(host: ClusterHost, offset: number): Promise<void> {
    await host.stop();
    flipBit(this.diskOn(host), offset);
    const metadata = await LevelMetadata.open({ folder: hostPaths(host.dataDir).metadata });
    const vbd = (await metadata.vbds.get(this.#id, "root"))!;
    const identity = await renewedIdentity(vbd.path, vbd.identity!, { isCertain: true });
    await metadata.journal.commit({ vbds: [{ ...vbd, identity }] });
    await metadata.close();
    await host.start();
    await cluster.formed();
  }
}

async function protect(owner: ClusterHost, { name }: ClusterHost): Promise<void> {
  await owner.call("protect", { domain, host: name, everyMs: 3_600_000 });
  await until(
    "a point",
    async () => (await owner.call("points", { domain })).find(({ hostName }) => hostName === name)?.point,
  );
}

function liveFinding(host: ClusterHost): Promise<CopyCheck> {
  return until("the check after the arrival", async () =>
    (await host.call("checks", { domain })).find(
      ({ kind, checkedAt, findings }) => kind === "live" && checkedAt && findings.length > 0,
    ),
  );
}

test(
  "a move onto a damaged copy: mended after it, before it, during it, and spared by hashes",
  async () => {
    const stage = new Stage();
    await stage.start(CAN_RUN_QEMU ? "qemu" : "wasm");
    const goBack = () => beta.call("migrate", { domain, to: "alpha" });
    await alpha.call("migrate", { domain, to: "beta" });
    await beta.call("check", { domain });
    await goBack();

    await stage.rot(beta, 15 * MIB);
    await alpha.call("migrate", { domain, to: "beta" });
    await until("the mend", async () => stage.isSound(beta) || undefined);
    await sojournJson(beta, "check", domain, "--accept");
    await goBack();

    await stage.rot(beta, 14 * MIB);
    expect(await sojourn(alpha, "migrate", domain, "beta", "--check")).toMatchObject({
      code: 0,
      stderr: expect.stringContaining("is mended"),
    });
    expect(stage.isSound(beta)).toBe(true);
    await beta.call("migrate", { domain, to: "alpha", check: true });

    // Without alpha, beta can only mark the block. A VM that is off needs it before the handover.
    await alpha.call("destroy", { domain });
    await stage.rot(beta, 4096);
    await alpha.stop();
    expect((await beta.call("check", { domain })).copies).toContainEqual(
      expect.objectContaining({ verdict: "damaged" }),
    );
    await alpha.start();
    await cluster.formed();
    await alpha.call("migrate", { domain, to: "beta" });
    expect(stage.isSound(beta)).toBe(true);
    expect((await beta.call("check", { domain })).copies.filter(({ kind }) => kind === "live")).toMatchObject(
      [{ findings: [] }],
    );

    await beta.call("start", { domain });
    flipBit(stage.diskOn(beta), 13 * MIB);
    await refusal(beta, ["migrate", domain, "alpha", "--check"], "MIGRATION_UNCHECKED");
    await expect(beta.call("migrate", { domain, to: "alpha", check: true })).rejects.toThrow(
      "differs from its own checksums",
    );
    // This changes a time of alpha's copy, so it is compared by hashes.
    flipBit(stage.diskOn(alpha), 12 * MIB);
    await goBack();
    expect(stage.isSound(alpha)).toBe(true);
  },
  PATIENCE_MS,
);

test.skipIf(!CAN_RUN_QEMU)(
  "a test boot and a backup that meet damage fail, and work after the check; an arrival mends a base image",
  async () => {
    const stage = new Stage();
    await stage.start("qemu");
    const inFolder = (name: string): string => join(cluster.folder, name);
    await protect(alpha, beta);
    // The firmware reads the first sector.
    await stage.rot(beta, 100);
    const tried = await sojourn(beta, "try", domain, "--for", "60s");
    expect([tried.code, tried.stdout + tried.stderr]).toEqual([
      1,
      expect.stringMatching(
        new RegExp(`differs from its checksum at byte 0.*\`sojourn check ${domain}\``, "s"),
      ),
    ]);
    await until("the mend", async () => stage.isSound(beta) || undefined);

    await stage.rot(beta, 5 * MIB);
    const backup = ["backup", domain, "--to", inFolder("backup")];
    await refusal(beta, backup, "REPLICA_DAMAGED");
    await sojournJson(beta, "check", domain);
    await sojournJson(beta, ...backup);

    writeFileSync(inFolder("base.raw"), stage.contents);
    await qemuImg("create", "-f", "qcow2", "-b", inFolder("base.raw"), "-F", "raw", inFolder("top.qcow2"));
    const vbds = [{ name: "root", path: inFolder("top.qcow2") }];
    const { domain: id } = await alpha.call("create", {
      name: "layered",
      hypervisor: "qemu",
      memoryBytes: 32 * MIB,
      vbds,
      config: "{}",
    });
    await alpha.call("migrate", { domain: id, to: "beta" });
    await beta.call("migrate", { domain: id, to: "alpha" });
    const folder = hostPaths(beta.dataDir).domainFolder(id);
    const layer = join(folder, readdirSync(folder).find((name) => name.endsWith(".raw"))!);
    flipBit(layer, 5 * MIB);
    await alpha.call("migrate", { domain: id, to: "beta" });
    await until("the alarm", async () =>
      (await beta.call("status", {})).wants.find(
        ({ says, isUrgent }) => isUrgent && says.includes("still reads the damaged file"),
      ),
    );
    expect(readFileSync(layer).equals(stage.contents)).toBe(true);
  },
  PATIENCE_MS,
);

test(
  "after the adoption of a damaged replica, the former host keeps its sound block, which is put back",
  async () => {
    const stage = new Stage();
    await stage.start();
    await protect(alpha, beta);
    await stage.rot(beta, 5 * MIB);
    await losePower(alpha);
    expect(await sojourn(beta, "recover", domain, "--adopt", "--reason", "lost")).toMatchObject({ code: 0 });
    expect(await liveFinding(beta)).toMatchObject({
      verdict: "damaged",
      findings: [{ ranges: [{ offset: 5 * MIB }] }],
    });
    await alpha.start();
    await until("a point on alpha", async () =>
      (await beta.call("points", { domain })).find(
        ({ point }) => point && Number.parseInt(point.name, 10) > 1,
      ),
    );
    expect(stage.isSound(alpha)).toBe(true);
    expect(await sojourn(beta, "check", domain)).toMatchObject({
      code: 1,
      stdout: expect.stringContaining("--put-back"),
    });
    await beta.call("stop", { domain });
    await sojournJson(beta, "check", domain, "--put-back");
    expect(stage.isSound(beta)).toBe(true);
    expect((await beta.call("check", { domain })).copies.flatMap(({ findings }) => findings)).toEqual([]);
  },
  PATIENCE_MS,
);

test(
  "a failover passes over a replica that cannot be mended, and mends the one that it takes",
  async () => {
    const stage = new Stage();
    await stage.start();
    await protect(alpha, gamma);
    // Only beta's point has this block, so gamma cannot mend it.
    flipBit(stage.diskOn(alpha), 5 * MIB);
    await protect(alpha, beta);
    await stage.rot(beta, 5 * MIB + 1);
    await stage.rot(gamma, 6 * MIB);
    await alpha.call("guard", { domain });
    await until("failover is ready", async () => {
      const { restart } = await alpha.call("show", { domain });
      return (restart?.state === "ready" && restart.voters.every(({ answers }) => answers)) || undefined;
    });
    const outsider = await joinedHost(gamma, "delta");
    await until("delta knows the VM", () => outsider.call("show", { domain }).catch(() => undefined));
    await losePower(alpha);
    const notice = async (host = gamma) =>
      (await host.call("status", {})).wants.find(({ code }) => code === "DOMAIN_RESTARTED");
    const { says } = await until("the failover", () => notice(), { timeoutMs: 120_000 });
    expect(says).toMatch(/restarted on gamma.*the replica on beta was damaged, and passed over/);
    expect(stage.isSound(gamma)).toBe(true);
    // A host that is no voter reports the failover too, until it is acknowledged.
    expect(await until("delta reports it", () => notice(outsider))).toMatchObject({
      says: expect.stringMatching(/restarted on gamma .* because alpha was lost/),
      remedy: expect.stringContaining(`--acknowledge ${domain}\` on gamma ends`),
    });
    await gamma.call("acknowledge", { domain });
    await until("delta's notice ends", async () => (await notice(outsider)) === undefined || undefined);
  },
  PATIENCE_MS,
);
