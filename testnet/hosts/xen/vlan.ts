/** `--vlan`: the hosts' bridges filter VLANs, and only one of them leads to the LAN. */

import { readFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { LAN } from "./network.ts";
import type { XenHost } from "./xen-host.ts";

const GUIDE = join(import.meta.dirname, "..", "..", "..", "docs", "guides", "xen.md");
const HOOK = "/etc/xen/scripts/vif-post.d/vlan.hook";

/** Also installs the hook that the guide prints. A guest whose card stays in the default VLAN cannot be reached. */
export async function useVlan(hosts: readonly XenHost[], vlan: number): Promise<void> {
  const hook = (await readFile(GUIDE, "utf8"))
    .split(/^```.*\n/m)
    .find((part) => part.startsWith(`# ${HOOK}`));
  if (hook === undefined) throw new Error(`the guide no longer has ${HOOK}`);
  const commands = [
    `chmod +x ${HOOK}`,
    ...["eth1", `${LAN} self`].flatMap((port) => [
      `bridge vlan add vid ${vlan} pvid untagged dev ${port}`,
      `bridge vlan del vid 1 dev ${port}`,
    ]),
    `ip link set ${LAN} type bridge vlan_filtering 1`,
  ];
  for (const host of hosts) {
    await host.must(`mkdir -p ${dirname(HOOK)}`);
    await host.writeFile(HOOK, Buffer.from(hook));
    await host.must(commands.join(" && "));
  }
}
