/** Checks whether TCP's receive buffer is large enough for fast links with a long round trip. */

import { readFile } from "node:fs/promises";
import { join } from "node:path";
import type { Finding } from "./finding.ts";

/** Enough for 1 Gbit/s with a round trip of 100 ms, also before Linux 6.6, which uses only half of the setting. */
const RECEIVED_AT_ONCE_MIN = 25_000_000;
const SETTING = "net.ipv4.tcp_rmem";
/** The minimum and the default are the kernel's own values; only the maximum matters here. */
const WANTED = "4096 131072 33554432";

/** `isFar`: whether this host belongs to a cluster of several sites. `root`: the folder in which `proc` is. */
export async function examineFarLinks({ isFar, root }: { isFar: boolean; root: string }): Promise<Finding[]> {
  if (!isFar) return [];
  const text = await readFile(join(root, "proc/sys/net/ipv4/tcp_rmem"), "latin1").catch(() => "");
  const bytes = Number(text.trim().split(/\s+/)[2]);
  if (!Number.isFinite(bytes)) return [];
  const what = "far links";
  const found = `TCP receives up to ${Math.round(bytes / (1 << 20))} MiB at once`;
  if (bytes >= RECEIVED_AT_ONCE_MIN) return [{ what, state: "ok", found }];
  return [
    {
      what,
      state: "limited",
      found,
      costs: "a migration to this host from far away does not use a fast link",
      remedy: `sysctl -w ${SETTING}="${WANTED}"; a file in /etc/sysctl.d keeps it`,
    },
  ];
}
