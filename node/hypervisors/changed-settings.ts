/** Changes the settings of a VM that is off, for all adapters: see `Hypervisor.changeSettings`. */

import { randomBytes } from "node:crypto";
import { isRecord } from "../system/json-object.ts";
import { plainMac } from "../system/mac-address.ts";
import { badSpec } from "./errors.ts";
import type { SettingsChange } from "./hypervisor.ts";

export type Settings = Record<string, unknown>;

/** Returns the VM's settings with the values that the user gives in `change.settings`. Throws HYPERVISOR_BAD_SPEC. */
export function mergedSettings(config: string, { settings = "{}" }: SettingsChange): Settings {
  const changes: unknown = JSON.parse(settings);
  if (!isRecord(changes)) throw badSpec("config", 'must be an object, such as {"cpus": 2}');
  return merge(config.trim() === "" ? {} : JSON.parse(config), changes);
}

/** Returns `settings` as text. If nothing has changed, returns `config` as it was. */
export function settingsText(settings: Settings, config: string): string {
  const before = config.trim() === "" ? "{}" : JSON.stringify(JSON.parse(config));
  const after = JSON.stringify(settings);
  return after === before ? config : after;
}

function merge(before: unknown, changes: Settings): Settings {
  const merged: Settings = isRecord(before) ? { ...before } : {};
  for (const [key, value] of Object.entries(changes)) {
    if (value === null) delete merged[key];
    else merged[key] = isRecord(value) ? merge(merged[key], value) : value;
  }
  return merged;
}

/** A network card in the VM's settings, with further fields that depend on the hypervisor. */
export type Card = { mac: string } & Settings;

type CardDeps = {
  /** The first three bytes of a new card's address. */
  vendor: string;
  /** Returns `card`, changed so that it is connected to `bridge`. */
  onBridge(bridge: string, card: Card): Card;
  note(text: string): void;
};

/**
 * Returns the VM's network cards after `change`. `cards` are its current, validated cards. Throws HYPERVISOR_BAD_SPEC
 * if `change` refers to a card that the VM lacks.
 */
export function changedCards(
  cards: unknown,
  { nics, removedNics }: Pick<SettingsChange, "nics" | "removedNics">,
  { vendor, onBridge, note }: CardDeps,
): Card[] {
  const before = ((cards ?? []) as Card[]).map((card) => ({ ...card, mac: plainMac(card.mac) }));
  let changed: Card[] = before;
  for (const mac of removedNics.map(plainMac)) {
    if (!changed.some((card) => card.mac === mac)) {
      const others = before.map((card) => card.mac).join(", ") || "none";
      throw badSpec("nics", `the VM has no network card ${mac}; it has ${others}`);
    }
    changed = changed.filter((card) => card.mac !== mac);
  }
  for (const { mac: asked, bridge } of nics) {
    const mac = asked === undefined ? `${vendor}${newAddress()}` : plainMac(asked);
    const known = changed.find((card) => card.mac === mac);
    if (known === undefined) {
      changed = [...changed, onBridge(bridge, { mac })];
      note(`the new network card on ${bridge} has the address ${mac}`);
    } else changed = changed.map((card) => (card === known ? onBridge(bridge, card) : card));
  }
  return changed;
}

function newAddress(): string {
  return [...randomBytes(3)].map((byte) => `:${byte.toString(16).padStart(2, "0")}`).join("");
}
