/**
 * Tests that the present version can use data folders of the released version. The folders are those of two hosts
 * after a power failure, and are opened at another path. They were made by make-released-folders.ts and are stored
 * here, so that the test also runs without the repository's history.
 */

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { configFile } from "../../node/config/data-folder.ts";
import { Cluster, ClusterHost } from "../../testnet/cluster.ts";
import { freePorts } from "../../testnet/free-ports.ts";
import { until } from "../../testnet/waiting.ts";
import { HAS_ASSEMBLER, QEMU_EXECUTABLE, saidBy } from "../node/hypervisors/qemu/sector-guest.ts";
import { expectUnharmed, refusal, vbdPath } from "./hosts.ts";

const ARCHIVE = join(import.meta.dirname, "released-folders.tar.gz");

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;

beforeAll(async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-"));
  execFileSync("tar", ["-C", folder, "--no-same-owner", "-xzf", ARCHIVE]);
  const ids = JSON.parse(readFileSync(join(folder, "hosts.json"), "utf8")) as Record<string, string>;
  const ports = await freePorts(4);
  const hosts = Object.entries(ids).map(([name, hostId]) => {
    const own = { control: ports.pop()!, data: ports.pop()! };
    return new ClusterHost({ name, hostId, dataDir: join(folder, name), ports: own, env: {} });
  });
  cluster = Cluster.of({ folder, hosts, links: [] });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  for (const host of hosts) configure(host);
  await Promise.all(hosts.map((host) => host.start()));
  await cluster.formed();
});
afterAll(() => cluster?.stop());

/** Gives both hosts new ports, because other programs may use the old ones. */
function configure({ dataDir, ports }: ClusterHost): void {
  const file = configFile(dataDir);
  const seeds = cluster.hosts
    .filter((other) => other.dataDir !== dataDir)
    .map((other) => `/ip4/127.0.0.1/tcp/${other.ports.control}/p2p/${other.hostId}`);
  const config = {
    ...(JSON.parse(readFileSync(file, "utf8")) as object),
    control: { listen: `127.0.0.1:${ports.control}` },
    data: { listen: `127.0.0.1:${ports.data}` },
    discovery: { seeds },
    qemu: { executable: QEMU_EXECUTABLE ?? "none", acceleration: "tcg" },
  };
  writeFileSync(file, JSON.stringify(config));
}

test("data folders of the released version still have all of their domains", async () => {
  const rows = await alpha.call("list", {});
  expect(
    Object.fromEntries(rows.map(({ name, hostName, state }) => [name, `${state} on ${hostName}`])),
  ).toEqual({
    home: "shutoff on alpha",
    lost: "crashed on alpha",
    vm: "shutoff on alpha",
    pvh: "unknown on alpha",
    visitor: "shutoff on beta",
    cut: "undecided on beta",
  });
});

test("recover decides about a handover that was interrupted under the released version", async () => {
  expect(await alpha.call("recover", { domain: "cut" })).toMatchObject({ where: "alpha" });
  await expectUnharmed(alpha, "cut");
});

test("domains of the released version start with all their data, whether they were off or lost power", async () => {
  for (const name of ["home", "lost"]) {
    await alpha.call("start", { domain: name });
    await expectUnharmed(alpha, name);
    expect(await vbdPath(alpha, name)).toContain(alpha.dataDir);
  }
});

test("copies of the released version are compared by hashes, because their folder was copied", async () => {
  await beta.call("start", { domain: "visitor" });
  expect(await beta.call("migrate", { domain: "visitor", to: "alpha" })).toMatchObject({ rung: "hashes" });
  await expectUnharmed(alpha, "visitor");
});

test("a Xen domain of the released version stays known on a host without Xen, but cannot start there", async () => {
  const { vbdFiles } = await alpha.call("show", { domain: "pvh" });
  expect(vbdFiles).toMatchObject([{ name: "xvda", path: "/dev/vg0/pvh" }]);
  await refusal(alpha, ["start", "pvh"], "HYPERVISOR_UNSUPPORTED");
});

test.skipIf(QEMU_EXECUTABLE === undefined || !HAS_ASSEMBLER)(
  "a QEMU domain of the released version starts",
  async () => {
    const { id } = await alpha.call("show", { domain: "vm" });
    await alpha.call("start", { domain: "vm" });
    const log = join(alpha.runDir, id, "console.log");
    await until("its guest works", async () => ((await saidBy(log)).rounds >= 2 ? true : undefined));
    expect(await saidBy(log)).toMatchObject({ faults: 0 });
  },
);
