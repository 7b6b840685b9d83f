/**
 * Tests, with real daemons and QEMUs, that every copy of a VM on base images has those images: exports, replicas and
 * backups. The guest boots from the lowest one. Each test continues from the state in which the previous one ended.
 */

import { randomBytes, randomUUID } from "node:crypto";
import {
  appendFileSync,
  existsSync,
  mkdirSync,
  readFileSync,
  renameSync,
  rmSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { Restored } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { layersAt, sha256Of } from "../node/data/layers/layer-host.ts";
import { bootSector, QEMU_EXECUTABLE, saidBy } from "../node/hypervisors/qemu/sector-guest.ts";
import { refusal, sojourn, sojournJson } from "./hosts.ts";
import { qemuImg } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

const BASE_BYTES = 4 << 20;
/** Each copy of the base is hashed with its holes, so keep it small. The guest needs seven minutes to fill this. */
const DISK_BYTES = 64 << 20;

describe.skipIf(!CAN_RUN_QEMU || !isInstalled("qemu-img"))("a VM on base images", () => {
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let id: string;
  let base: string;

  const file = (...names: string[]): string => join(cluster.folder, "images", ...names);
  const onBeta = (...names: string[]): string => join(beta.dataDir, "vbds", id, ...names);
  const backUp = (host: ClusterHost) =>
    sojournJson<{ readBytes: number }>(host, "backup", "web", "--to", file("backup"));

  beforeAll(async () => {
    const config = { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } };
    cluster = await Cluster.start({ names: ["alpha", "beta"], config });
    [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    mkdirSync(file());
    // The base has holes in its middle and at its end. The file in the middle of the chain has an odd size.
    writeFileSync(file("base"), await bootSector({ grows: true }));
    truncateSync(file("base"), DISK_BYTES);
    appendFileSync(file("base"), randomBytes(BASE_BYTES));
    truncateSync(file("base"), DISK_BYTES + 2 * BASE_BYTES);
    base = `sojourn-layer-${sha256Of(file("base"))}.raw`;
    await qemuImg("create", "-f", "qcow2", "-b", file("base"), "-F", "raw", file("box"));
    await qemuImg("create", "-f", "qcow2", "-b", "box", "-F", "qcow2", file("web"));
    const vbds = [{ name: "root", path: file("web") }];
    const vm = { name: "web", hypervisor: "qemu", memoryBytes: 32 << 20, config: "{}", vbds };
    ({ domain: id } = await alpha.call("create", vm));
    await works(alpha, id);
    await alpha.call("destroy", { domain: "web" });
  });
  afterAll(() => cluster?.stop());

  async function works(host: ClusterHost, domain: string): Promise<void> {
    const log = join(host.runDir, domain, "console.log");
    await until(
      "the guest works",
      async () => (existsSync(log) && (await saidBy(log)).rounds >= 3) || undefined,
    );
    expect((await saidBy(log)).faults).toBe(0);
  }

  /** Replicates the VM, which is off, and returns the name of its last point. */
  async function sendPoint(): Promise<string> {
    await alpha.call("protect", { domain: "web", host: "beta", everyMs: 3_600_000, keep: 5 });
    return until("beta has the last point", async () => {
      const [replica] = await alpha.call("points", { domain: "web" });
      return replica?.isLast ? replica.point?.name : undefined;
    });
  }

  test("is exported with its layers, also by a second attempt, and imported whole or in part", async () => {
    await sojournJson(alpha, "export", "web", file("export"));
    truncateSync(file("export"), readFileSync(file("export")).length - 100);
    expect(await sojournJson(alpha, "export", "web", file("export"))).toMatchObject({
      keptBytes: expect.toSatisfy((bytes: number) => bytes > BASE_BYTES),
    });
    const whole = readFileSync(file("export"));
    expect([whole.readUInt16BE(16), whole.length < 2 * BASE_BYTES]).toEqual([2, true]);
    writeFileSync(file("damaged"), Buffer.from(whole).fill(0, BASE_BYTES / 2, BASE_BYTES / 2 + 9));
    expect(await sojournJson(beta, "import", file("damaged"), "--salvage")).toMatchObject({ isWhole: false });
    expect(existsSync(onBeta(base))).toBe(false);
    expect(await sojournJson(beta, "import", file("export"))).toMatchObject({ isWhole: true });
    rmSync(onBeta(base));
    await sojournJson(beta, "import", file("export"));
    await qemuImg("compare", file("web"), onBeta("root.qcow2"));
    await beta.call("purge", { domain: "web" });
    expect(existsSync(onBeta())).toBe(false);
  });

  test("has a replica that boots, and that gets a lost layer again", async () => {
    await sendPoint();
    await qemuImg("compare", file("web"), onBeta("root.qcow2"));
    rmSync(onBeta(base));
    const trial = () => beta.call("try", { id: randomUUID(), domain: "web", expect: "..." });
    await expect(trial()).rejects.toMatchObject({ code: "LAYER_MISSING" });
    await alpha.call("start", { domain: "web" });
    await works(alpha, id);
    await alpha.call("destroy", { domain: "web" });
    await sendPoint();
    expect(await trial()).toMatchObject({ hasBooted: true });
  });

  test("is backed up with its layers, each once, and a damaged one again", async () => {
    expect((await backUp(beta)).readBytes).toBeGreaterThan(BASE_BYTES);
    await qemuImg("compare", file("web"), file("backup", "root.qcow2"));
    expect((await backUp(beta)).readBytes).toBe(0);
    const damaged = readFileSync(file("backup", base)).fill(1, 0, 9);
    rmSync(file("backup", base));
    writeFileSync(file("backup", base), damaged);
    await backUp(beta);
    await qemuImg("compare", file("web"), file("backup", "root.qcow2"));
    mkdirSync(file("run"));
    const copy = `qemu-img convert -f raw -O raw "$URI" ${file("run")}/$VBD.$FORMAT`;
    expect((await sojourn(alpha, "backup", "web", "--run", copy)).code).toBe(0);
    await qemuImg("compare", file("web"), file("run", "root.qcow2"));
  });

  test("is restored on a host without its layers, unless the backup lacks one", async () => {
    await alpha.call("unprotect", { domain: "web" });
    await beta.call("purge", { domain: "web" });
    const restore = ["restore", "web", "--from", file("backup"), "--as", "again", "--yes"];
    renameSync(file("backup", base), file("aside"));
    expect((await refusal(beta, restore, "RESTORE_REFUSED")).message).toContain(base);
    writeFileSync(file("backup", base), readFileSync(file("aside")).fill(1, 0, 9));
    expect((await refusal(beta, restore, "RESTORE_FAILED")).message).toContain("in the backup is damaged");
    renameSync(file("aside"), file("backup", base));
    const { domain } = await sojournJson<Restored>(beta, ...restore);
    const folder = join(beta.dataDir, "vbds", domain!);
    expect(layersAt(folder)).toEqual(layersAt(file("backup")));
    await qemuImg("compare", file("backup", "root.qcow2"), join(folder, "root.qcow2"));
    await beta.call("start", { domain: "again" });
    await works(beta, domain!);
    await beta.call("destroy", { domain: "again" });
  });

  test("is restored over itself from a point, and adopted from its replica", async () => {
    const point = await sendPoint();
    await alpha.call("start", { domain: "web" });
    await works(alpha, id);
    await sojournJson(alpha, "restore", "web", "--point", point, "--force", "--yes");
    await alpha.call("destroy", { domain: "web" });
    await sendPoint();
    await alpha.kill9();
    await sojournJson(beta, "recover", "web", "--adopt", "--reason", "alpha is lost");
    await works(beta, id);
  });
});
