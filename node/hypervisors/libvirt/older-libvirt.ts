/**
 * Lets a VM come from a newer libvirt to an older one. The newer one adds parts to a definition that the older one
 * refuses. It leaves them out of a running machine's migratable XML, but not out of definitions and snapshots.
 */

import type { Version } from "./libvirt.ts";
import { attributeAt, changedAt, parseXml, textAt, treeOf, writeXml, type XmlTree } from "./xml.ts";

/** Returns the machine's XML without what a libvirt after `version` has added by itself. The guest sees no difference. */
export function forVersion(xml: string, { major, minor }: Version): string {
  if (major > 9 || (major === 9 && minor >= 2)) return xml;
  return writeXml(withChosenFirmware(withoutChipsetWatchdog(parseXml(xml))));
}

/** Every q35 machine has this watchdog. libvirt lists it from 9.1 on. */
function withoutChipsetWatchdog(domain: XmlTree): XmlTree {
  return changedAt(domain, ["devices", "watchdog"], (watchdog) => {
    const { model, action = "reset" } = watchdog.attributes;
    return model === "itco" && action === "reset" ? [] : watchdog;
  });
}

/**
 * From 9.2 on, libvirt stores the firmware that it has chosen beside the wish to choose one. Keeps the choice, because the
 * VM's UEFI variables fit that firmware.
 */
function withChosenFirmware(domain: XmlTree): XmlTree {
  if (attributeAt(domain, "firmware", "os") === "" || textAt(domain, "os", "loader") === "") return domain;
  return changedAt(domain, ["os"], ({ attributes: { firmware: _wish, ...attributes }, children }) =>
    treeOf(
      "os",
      attributes,
      children.filter(({ name }) => name !== "firmware"),
    ),
  );
}
