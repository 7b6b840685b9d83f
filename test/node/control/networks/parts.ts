/** Makes the parts and views of networks for tests. */

import type { HostPart, NetworkDefinition, NetworkView } from "../../../../protocol/networks/records.ts";

export const OFFICE: NetworkDefinition = { name: "office", createdBy: "a", createdAtMs: 5 };
export const LAB: NetworkDefinition = { ...OFFICE, name: "lab", subnet: "10.77.0.0/24" };
export const lan = { bridge: "br0", subnets: [] };

export function viewOf(definition: NetworkDefinition, hosts: Record<string, Partial<HostPart>>): NetworkView {
  const id = "0".repeat(32);
  const plain = { id, definition, added: [], isAttached: false, domains: 0, wantsLinks: true, down: [] };
  const parts = Object.entries(hosts).map(([host, more]) => ({ ...plain, host, ...more }));
  return { id, definition, hosts: undefined, parts };
}
