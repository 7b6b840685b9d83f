/**
 * A libvirt VM's generation ID, `<genid>`. A new one tells the guest that it has gone back in time, so that a Windows
 * domain controller does not hand out the same numbers twice.
 */

import { randomUUID } from "node:crypto";
import type { LibvirtConfig } from "./config.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
import { elementsAt, parseXml, replaced } from "./xml.ts";

export function hasGenid(xml: string): boolean {
  return xml.includes("<genid") && elementsAt(parseXml(xml), "genid").length > 0;
}

/** Returns the settings with a new ID, if the VM has one. Snapshots keep theirs, so that a revert changes it again. */
export function withNewGenid(config: string): string {
  if (!config.includes("<genid")) return config;
  const { xml = "", definition = "", ...settings } = JSON.parse(config) as Partial<LibvirtConfig>;
  const id = randomUUID();
  return JSON.stringify({ ...settings, xml: withGenid(xml, id), definition: withGenid(definition, id) });
}

/** Gives the VM a new ID for its next start, if this host's libvirt has a definition with one. */
export async function renewDefinedGenid(libvirt: Libvirt, uuid: string): Promise<void> {
  const xml = await unlessRefused(libvirt.definitionAsItIs(uuid), "noDomain");
  if (xml !== undefined && hasGenid(xml)) await libvirt.define(withGenid(xml, randomUUID()));
}

function withGenid(xml: string, id: string): string {
  const elements = xml === "" ? [] : elementsAt(parseXml(xml), "genid");
  return replaced(
    xml,
    elements.map((element) => ({ element, by: `<genid>${id}</genid>` })),
  );
}
