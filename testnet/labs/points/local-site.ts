/** The hosts of `npm run testnet -- points` as two daemons of this machine. */

import { execFile } from "node:child_process";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Cluster, ClusterHost } from "../../harness/cluster.ts";
import { complain } from "../../harness/complaints.ts";
import { sojournJson } from "../../harness/executable.ts";
import { killQuietly, processesOf } from "../../harness/processes.ts";
import { until } from "../../harness/waiting.ts";
import { FaultLog, gone } from "../faults/stage.ts";
import type { Site } from "./site.ts";

export function localSite(cluster: Cluster): Site<ClusterHost> {
  const hosts = cluster.hosts as [ClusterHost, ClusterHost];
  return {
    hosts,
    folder: cluster.folder,
    type: (host, words) => sojournJson([...words, "--address", host.socketPath], {}),
    async carry(_from, _to, write) {
      const path = join(cluster.folder, "carried");
      await write(path);
      return path;
    },
    fetch: async (_host, paths, folder) => void (await promisify(execFile)("cp", [...paths, folder])),
    async watch(host) {
      const [log, pids] = [new FaultLog(host), host.pids()];
      return { fired: (step) => log.fired(step), died: () => Promise.all([host.exited(), gone(pids)]) };
    },
    start: (host) => host.start(),
    async lose(host) {
      await host.kill9();
      const guests = processesOf(host.dataDir);
      for (const pid of guests) killQuietly(pid);
      await gone(guests);
    },
    link: (how) => cluster.breakLink(hosts[0].name, hosts[1].name, how),
    until: async (what, look) => void (await until(what, async () => (await look()) || undefined)),
    formed: () => cluster.formed(),
    complain: () => complain(cluster),
    stop: () => cluster.stop(),
  };
}
