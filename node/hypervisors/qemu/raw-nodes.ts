/**
 * In QEMU, a guest's device reaches its file through block nodes. The node that the device uses cannot be swapped,
 * but a node below it can. So if a device uses the node of its file directly, the code here inserts a node between
 * them. This "raw" node passes all requests on unchanged.
 *
 *     device ── disk (file)        ⇒        device ── sj.disk (raw) ──▶ disk (file)
 */

import { badSpec } from "../errors.ts";
import type { BlockInfo } from "../qmp/commands.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";

const PREFIX = "sj.";
/** QEMU's limit for node names. */
const NAME_LENGTH_MAX = 31;
/** Drivers whose nodes are the raw bytes of a file or device. */
const PLAIN = ["file", "host_device"];

export function isPlain(driver: string): boolean {
  return PLAIN.includes(driver);
}

/**
 * Returns the names of the block nodes that the guest's devices will use: a node that is a file or device gets a raw
 * one above it.
 */
export async function upperNodesOf(client: QmpClient, names: readonly string[]): Promise<string[]> {
  const nodes = await client.execute("query-named-block-nodes", { flat: true });
  return names.map((name) => {
    const node = nodes.find((one) => one["node-name"] === name);
    if (node === undefined || !isPlain(node.drv)) return name;
    if (PREFIX.length + name.length <= NAME_LENGTH_MAX) return PREFIX + name;
    throw badSpec(
      "vbds",
      `the name of the block node "${name}" is too long: Sojourn adds a prefix, and QEMU allows 31 characters`,
    );
  });
}

/** Inserts the raw nodes that are missing. Throws QEMU's error; the nodes before the failed one stay. */
export async function putRawNodes(client: QmpClient, names: readonly string[]): Promise<void> {
  for (const name of names.filter((each) => each.startsWith(PREFIX))) {
    const lower = name.slice(PREFIX.length);
    const device = await deviceOn(client, lower);
    if (device === undefined) continue;
    await client.execute("blockdev-add", { driver: "raw", "node-name": name, file: lower, discard: "unmap" });
    await client.execute("qom-set", { path: device, property: "drive", value: name });
  }
}

/** Removes the raw nodes: devices use their files directly again. Never rejects, because QEMU may have ended. */
export async function takeRawNodes(client: QmpClient, names: readonly string[]): Promise<void> {
  try {
    for (const name of names.filter((each) => each.startsWith(PREFIX))) {
      const value = name.slice(PREFIX.length);
      const device = await deviceOn(client, name);
      if (device !== undefined) await client.execute("qom-set", { path: device, property: "drive", value });
      await client.execute("blockdev-del", { "node-name": name });
    }
  } catch {
    // Ignore the error: the guest also works with the raw nodes.
  }
}

async function deviceOn(client: QmpClient, node: string): Promise<string | undefined> {
  const isOn = ({ inserted }: BlockInfo): boolean => inserted?.["node-name"] === node;
  const qdev = (await client.execute("query-block")).find(isOn)?.qdev;
  return qdev === undefined || qdev.startsWith("/") ? qdev : `/machine/peripheral/${qdev}`;
}
