/** A part of a libvirt VM's XML that keeps the VM from moving. */

import { HypervisorError } from "../errors.ts";
import type { XmlElement } from "./xml.ts";

/** `element` knows its line in the XML. */
export type Obstacle = { element: XmlElement; why: string; remedy: string };

export const TAKE_OUT = "shut the guest down, and remove that element with `virsh edit`";

const QUOTED_MAX = 300;

export function immovable({ element, why, remedy }: Obstacle): HypervisorError {
  const reason = `line ${element.line} of its XML, \`${quoted(element)}\`: ${why}`;
  return new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
}

/** Returns the element's line for a message, without a screen's password. */
export function quoted({ words }: XmlElement): string {
  const line = words.replaceAll(/ passwd=(?:'[^']*'|"[^"]*")/g, "");
  return line.length > QUOTED_MAX ? `${line.slice(0, QUOTED_MAX)}…` : line;
}
