/**
 * The generation ID of a `qemu` VM whose arguments have `-device vmgenid`. QEMU takes it from its command line, also
 * when it receives a guest, and makes one up if there is none.
 */

import { randomUUID } from "node:crypto";
import type { QmpClient } from "../qmp/qmp-client.ts";

const DEVICE = /^(?:driver=)?vmgenid(?:,|$)/;
const GUID = /,guid=[^,]*/g;

/** Saves the ID that the running QEMU generated in the settings, so that the destination's QEMU keeps it. */
export async function withPresentGuid(config: string, connect: () => Promise<QmpClient>): Promise<string> {
  const isMadeUp = argumentsOf(config).some((word) => DEVICE.test(word) && !/,guid=[\da-f-]{36}/i.test(word));
  if (!isMadeUp) return config;
  // Ignore the error: the running guest has no such device, so there is no ID to keep.
  const present = await (await connect()).execute("query-vm-generation-id").catch(() => undefined);
  return present === undefined ? config : withGuid(config, present.guid);
}

/** Returns the settings with this ID, if the VM has one. */
export function withGuid(config: string, guid: string = randomUUID()): string {
  const words = argumentsOf(config);
  if (!words.some((word) => DEVICE.test(word))) return config;
  const changed = words.map((word) => (DEVICE.test(word) ? `${word.replace(GUID, "")},guid=${guid}` : word));
  return JSON.stringify({ ...JSON.parse(config), arguments: changed });
}

function argumentsOf(config: string): readonly string[] {
  return (JSON.parse(config.trim() || "{}") as { arguments?: string[] }).arguments ?? [];
}
