/**
 * Warns if a host with VMs with automatic failover is itself a virtual machine: pausing the host stops the clock of its
 * leases.
 */

import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { marksFolder } from "../../hypervisors/marks.ts";
import type { Finding, Run } from "./finding.ts";

/** `root`: the folder in which `proc` is. */
export async function examineVirtualHost(
  dataDir: string,
  { run, root }: { run: Run; root: string },
): Promise<Finding[]> {
  const marks = await readdir(marksFolder(dataDir)).catch(() => []);
  if (marks.length === 0) return [];
  // The program fails on a physical machine.
  const kind = (await run("systemd-detect-virt", ["--vm"]))?.trim();
  const capabilities = await readFile(join(root, "proc/xen/capabilities"), "latin1").catch(() => "");
  if (!kind || (kind === "xen" && capabilities.includes("control_d"))) return [];
  return [
    {
      what: "restarts",
      state: "limited",
      found: `this host is a virtual machine (${kind}), and has domains that restart by themselves`,
      costs: "after a pause of this host, such a domain can run twice until the host reaches a voter",
      remedy: "`sojourn drain` before you pause or save this host; or run these domains on a physical one",
    },
  ];
}
