/** Parses a network interface of xl's configuration, as in xl-network-configuration(5). */

import { randomBytes } from "node:crypto";
import { basename } from "node:path";
import type { z } from "zod";
import { DEFAULT_BRIDGE, type XenConfig } from "./config.ts";
import { isKnownXen, isTooNew } from "./xen-versions.ts";
import { refuseMissingComma, XlRefusal } from "./xl-disk.ts";

/** The defaults for network interfaces, from `/etc/xen/xl.conf`. */
export type XlDefaults = { bridge?: string; script?: string; backend?: string };
const XL_CONF = "/etc/xen/xl.conf";

type Vif = NonNullable<z.input<typeof XenConfig>["vifs"]>[number];

/** The prefix of Xen's own MAC addresses. */
const XEN_MAC = [0x00, 0x16, 0x3e];
const BRIDGE_SCRIPT = "vif-bridge";
const OPEN_VSWITCH_SCRIPT = "vif-openvswitch";
const KNOWN = new Set([
  "mac",
  "bridge",
  "script",
  "backend",
  "type",
  "model",
  "rate",
  "vifname",
  "ip",
  "mtu",
  "vlan",
  "devid",
  "trusted",
  "untrusted",
]);
/** Fields that xl reads, but that mean nothing for a card on a bridge. */
const IDLE = new Set(["gatewaydev", "netdev", "accel"]);

/**
 * Parses one network interface of xl's configuration. Adds a text to `notes` for each setting that is not taken over
 * as it is. Throws `XlRefusal` if the interface cannot be taken over at all. `presentMac`: the address that xl has
 * given this interface of the running guest.
 */
export function parseXlVif(
  text: string,
  { defaults, notes, xen }: { defaults: XlDefaults; notes: string[]; xen: string | undefined },
  presentMac?: string,
): Vif {
  const fields = fieldsOf(text);
  const script = basename(fields.get("script") ?? defaults.script ?? BRIDGE_SCRIPT);
  if (script !== BRIDGE_SCRIPT && script !== OPEN_VSWITCH_SCRIPT) {
    const remedy = `${BRIDGE_SCRIPT} or ${OPEN_VSWITCH_SCRIPT}, with a bridge of that name on every host`;
    if (fields.has("script")) throw new XlRefusal(`the network script ${script}`, `use ${remedy}`);
    throw new XlRefusal(
      `the network script ${script}, which is vif.default.script in ${XL_CONF}`,
      `add script= to this interface: ${remedy}`,
    );
  }
  const backend = fields.get("backend") ?? defaults.backend;
  if (backend !== undefined && !["", "0", "Domain-0"].includes(backend)) {
    if (fields.has("backend"))
      throw new XlRefusal(
        `the network driver domain ${backend}`,
        "remove `backend`, so that the card uses a bridge in dom0",
      );
    throw new XlRefusal(
      `the network driver domain ${backend}, which is vif.default.backend in ${XL_CONF}`,
      "add backend=0 to this interface: the card then uses a bridge in dom0",
    );
  }
  const type = ["vif", "ioemu"].find((each): each is "vif" | "ioemu" => each === fields.get("type"));
  const unknown = [...fields.keys()].find((name) => !KNOWN.has(name) && !IDLE.has(name));
  if (unknown !== undefined && !isKnownXen(xen))
    throw new XlRefusal(
      `Sojourn does not know the field ${unknown} of a network interface`,
      "take it out if the VM runs without it",
    );
  const isIdle = (name: string): boolean =>
    !KNOWN.has(name) || isTooNew(name, xen) || (name === "type" && type === undefined);
  const idle = [...fields.keys()].filter(isIdle);
  if (idle.length > 0) notes.push(`without effect in the network interface "${text}": ${idle.join(", ")}`);
  for (const name of idle) fields.delete(name);
  const mtu = Number(fields.get("mtu") ?? 0);
  return {
    mac: macOf(fields.get("mac") || presentMac, notes),
    bridge: bridgeOf(fields.get("bridge"), defaults, notes),
    ...(type && { type }),
    ...textsOf(fields, ["model", "rate", "vifname", "ip", "vlan"]),
    ...(script === OPEN_VSWITCH_SCRIPT && { script }),
    ...(mtu > 0 && { mtu }),
    ...(fields.has("devid") && { devid: Number(fields.get("devid")) }),
    ...(fields.has("untrusted") && { untrusted: true }),
  };
}

function fieldsOf(text: string): Map<string, string> {
  const parts = text.split(",").map((part) => part.trim());
  return new Map(
    parts
      .filter((part) => part !== "")
      .map((part): [string, string] => {
        const at = part.indexOf("=");
        if (at < 0) return [part.toLowerCase(), ""];
        refuseMissingComma(part, KNOWN);
        return [part.slice(0, at).trim().toLowerCase(), part.slice(at + 1).trim()];
      }),
  );
}

function textsOf<const K extends string>(
  fields: ReadonlyMap<string, string>,
  names: readonly K[],
): Partial<Record<K, string>> {
  const given = names.map((name) => [name, fields.get(name) ?? ""] as const);
  return Object.fromEntries(given.filter(([, value]) => value !== "")) as Partial<Record<K, string>>;
}

function bridgeOf(bridge: string | undefined, defaults: XlDefaults, notes: string[]): string {
  if (bridge !== undefined && bridge !== "") return bridge;
  if (defaults.bridge === undefined) return DEFAULT_BRIDGE;
  notes.push(`a network interface without a bridge is on ${defaults.bridge}, as in xl.conf, on every host`);
  return defaults.bridge;
}

function macOf(text: string | undefined, notes: string[]): string {
  if (text === undefined || text === "") return randomMac(notes);
  const bytes = text.toLowerCase().split(/[:-]/);
  if (bytes.length !== XEN_MAC.length * 2 || !bytes.every((byte) => /^[0-9a-f]{1,2}$/.test(byte)))
    throw new XlRefusal(
      `the address "${text}" of a network interface is invalid`,
      "write it as 00:16:3e:12:34:56",
    );
  return bytes.map((byte) => byte.padStart(2, "0")).join(":");
}

/**
 * Chooses a fixed MAC address for a network interface that has none. xl would invent a new address at every boot, so
 * the address would change when the VM boots on another host.
 */
function randomMac(notes: string[]): string {
  const bytes = [...XEN_MAC, randomBytes(1)[0]! & 0x7f, ...randomBytes(2)];
  const mac = bytes.map((byte) => byte.toString(16).padStart(2, "0")).join(":");
  notes.push(`a network interface without an address keeps ${mac} from now on`);
  return mac;
}
