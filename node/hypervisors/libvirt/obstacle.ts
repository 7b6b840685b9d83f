/** A part of a libvirt domain's XML that keeps the domain from moving. */

import { HypervisorError } from "../errors.ts";
import type { XmlElement } from "./xml.ts";

/** `element` knows its line in the XML. */
export type Obstacle = { element: XmlElement; why: string; remedy: string };

export const TAKE_OUT = "shut the guest down, and take it out with `virsh edit`";

export function immovable({ element, why, remedy }: Obstacle): HypervisorError {
  const reason = `line ${element.line} of its XML, \`${element.words}\`: ${why}`;
  return new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
}
