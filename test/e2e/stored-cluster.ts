/** Packs the data folders of a stopped cluster into an archive, and starts today's program on such an archive. */

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { configFile } from "../../node/config/data-folder.ts";
import { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { freePorts } from "../../testnet/harness/free-ports.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";

/** `others` are further names in the cluster's folder. */
export function storeCluster(
  { folder, hosts }: Pick<Cluster, "folder" | "hosts">,
  archive: string,
  others: readonly string[] = [],
): void {
  writeFileSync(
    join(folder, "hosts.json"),
    JSON.stringify(Object.fromEntries(hosts.map(({ name, hostId }) => [name, hostId]))),
  );
  // The path of this machine's QEMU is of no use elsewhere.
  for (const { dataDir } of hosts) {
    const { qemu: _, ...config } = readConfig(dataDir);
    writeFileSync(configFile(dataDir), JSON.stringify(config));
  }
  const what = ["hosts.json", ...hosts.map(({ name }) => name), ...others];
  // This format keeps times to the nanosecond. A replica with another time would count as written.
  const format = ["--format=posix", "--pax-option=delete=atime,delete=ctime"];
  const options = [
    ...format,
    "--sparse",
    "--sort=name",
    "--owner=0",
    "--group=0",
    "--exclude=run",
    "--exclude=*.sock",
  ];
  execFileSync("tar", ["-C", folder, ...options, "--use-compress-program=gzip -9n", "-cf", archive, ...what]);
}

/** `settings` replace those of the stored hosts. */
export async function startStoredCluster(archive: string, settings: object = {}): Promise<Cluster> {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-"));
  execFileSync("tar", ["-C", folder, "--no-same-owner", "-xzf", archive]);
  const ids = JSON.parse(readFileSync(join(folder, "hosts.json"), "utf8")) as Record<string, string>;
  const ports = await freePorts(2 * Object.keys(ids).length);
  const hosts = Object.entries(ids).map(([name, hostId]) => {
    const own = { control: ports.pop()!, data: ports.pop()! };
    return new ClusterHost({ name, hostId, dataDir: join(folder, name), ports: own, env: {} });
  });
  const cluster = Cluster.of({ folder, hosts, links: [] });
  try {
    for (const host of hosts) configure(host, hosts, settings);
    await Promise.all(hosts.map((host) => host.start()));
    await cluster.formed();
    return cluster;
  } catch (error) {
    await cluster.stop();
    throw error;
  }
}

/** Gives a host new ports, because other programs may use the old ones. */
function configure({ dataDir, ports }: ClusterHost, hosts: readonly ClusterHost[], settings: object): void {
  const seeds = hosts
    .filter((other) => other.dataDir !== dataDir)
    .map((other) => `/ip4/127.0.0.1/tcp/${other.ports.control}/p2p/${other.hostId}`);
  const config = {
    ...readConfig(dataDir),
    ...settings,
    control: { listen: `127.0.0.1:${ports.control}` },
    data: { listen: `127.0.0.1:${ports.data}` },
    discovery: { seeds },
    qemu: { executable: QEMU_EXECUTABLE ?? "none", acceleration: "tcg" },
  };
  writeFileSync(configFile(dataDir), JSON.stringify(config));
}

function readConfig(dataDir: string): Record<string, unknown> {
  return JSON.parse(readFileSync(configFile(dataDir), "utf8")) as Record<string, unknown>;
}
