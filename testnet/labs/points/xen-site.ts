/** The hosts of `npm run testnet -- points` as two nested Xen hosts. */

import { writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { insist, untilOnHost } from "../../hosts/nested-host.ts";
import { DAEMON_LOG, type XenCluster } from "../../hosts/xen/xen-cluster.ts";
import { DATA_DIR, type XenHost } from "../../hosts/xen/xen-host.ts";
import type { Site } from "./site.ts";
import { DOMAIN } from "./writer.ts";

const TIMEOUT_MS = 900_000;
const CARRIED = "/tmp/carried";

export function xenSite(cluster: XenCluster, say: (what: string) => void): Site<XenHost> {
  const died = (host: XenHost): Promise<unknown> =>
    untilOnHost(`the daemon of ${host.name} dies`, async () => !(await cluster.isUp(host)));
  return {
    hosts: cluster.hosts as [XenHost, XenHost],
    folder: cluster.folder,
    type: (host, words) =>
      insist(say, () =>
        host.must(`sojourn ${words.map((word) => `'${word}'`).join(" ")} --address ${DATA_DIR}/api.sock`),
      ),
    async carry(from, to, write) {
      await write(CARRIED);
      await to.writeFile(CARRIED, await from.readFile(CARRIED));
      return CARRIED;
    },
    async fetch(host, paths, folder) {
      for (const path of paths) await writeFile(join(folder, basename(path)), await host.readFile(path));
    },
    async watch(host) {
      const size = Number(await host.must(`stat -c %s ${DAEMON_LOG}`));
      // `grep` ends at the first match, but `tail` only at its next line: so the shell must not wait for `tail`.
      const fired = (step: string): Promise<string> =>
        host.must(`grep -q -m1 '"point":"${step}"' < <(tail -c +${size + 1} -f ${DAEMON_LOG})`, {
          timeoutMs: TIMEOUT_MS,
        });
      return { fired, died: () => died(host) };
    },
    async start(host) {
      if (!(await cluster.isUp(host))) await cluster.up(host);
    },
    async lose(host) {
      await cluster.kill9(host);
      await died(host);
      await host.must(`xl destroy ${DOMAIN}`);
    },
    link: async (how) => (how === "cut" ? cluster.network.cut() : cluster.network.mend()),
    until: untilOnHost,
    formed: () => cluster.formed(),
    complain: () => cluster.complain(),
    stop: () => cluster.stop(),
  };
}
