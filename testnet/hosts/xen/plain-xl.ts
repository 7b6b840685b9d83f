/**
 * Migrates a domain like that of `npm run testnet -- xen` with `xl migrate` alone, so that both pauses can be compared. The domain has
 * the same memory and the same work in it. Its two disks are files that both hosts have, and it only reads them.
 */

import { within } from "../../harness/waiting.ts";
import { argumentsOf } from "./guest-domain.ts";
import { untilItWorks, writeLines } from "./shell.ts";
import type { XenCluster } from "./xen-cluster.ts";
import type { XenRunOptions } from "./xen-options.ts";

const NAME = "plain";
const PORT = 7000;
const MAC = "00:16:3e:00:00:01";
/** The name on the destination has an ending of xl's. */
const CONSOLES = `/var/log/xen/console/guest-${NAME}*.log`;
const TIMEOUT_MS = 900_000;

export type PlainXl = { packetBlackoutMs: number; totalMs: number };

export async function migrateWithXl(
  cluster: XenCluster,
  { options, from, to }: { options: XenRunOptions; from: string; to: string },
): Promise<PlainXl> {
  const [source, destination] = [cluster.host(from), cluster.host(to)];
  const settings = [
    ...[`name = "${NAME}"`, 'type = "pvh"', `memory = ${options.memory >> 20}`, 'tsc_mode = "native"'],
    ...['kernel = "/lab/vmlinuz"', 'ramdisk = "/lab/guest-initrd.gz"', `extra = "${argumentsOf(options)}"`],
    ...['disk = [ "/lab/vmlinuz,raw,xvda,r", "/lab/guest-initrd.gz,raw,xvdb,r" ]', `vif = [ "mac=${MAC}" ]`],
  ];
  await source.must(writeLines(`/tmp/${NAME}.cfg`, settings));
  const works = untilItWorks(CONSOLES);
  await source.must(`xl create -q /tmp/${NAME}.cfg && ${works}`, { timeoutMs: TIMEOUT_MS });
  const receive = `socat TCP-LISTEN:${PORT},bind=${destination.address} EXEC:"xl migrate-receive"`;
  await destination.must(`rm -f ${CONSOLES}; setsid ${receive} >/tmp/receive.log 2>&1 & disown`);
  const sinceMs = performance.now();
  const send = `xl migrate -s '' ${NAME} 'socat - TCP:${destination.address}:${PORT},retry=60'`;
  await source.must(send, { timeoutMs: TIMEOUT_MS });
  const totalMs = Math.round(performance.now() - sinceMs);
  await within("the VM works after `xl migrate`", destination.must(works), TIMEOUT_MS);
  const { longestMs } = cluster.network.heard.blackout(sinceMs, performance.now(), MAC);
  await destination.must(`xl destroy ${NAME}`);
  return { packetBlackoutMs: Math.round(longestMs), totalMs };
}
