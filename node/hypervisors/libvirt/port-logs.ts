/**
 * The files in which a VM's serial ports, consoles and channels keep their output. libvirt writes them as root, so each
 * host chooses their paths itself. Their contents stay on the host that has written them.
 */

import { join } from "node:path";
import { attributeAt, changedAt, elementsAt, textAt, treeOf, type XmlTree } from "./xml.ts";

export const LOG_FOLDER = "/var/log/libvirt/qemu";
const PORTS = ["serial", "console", "channel"];

/** True if a port of the VM writes to a file. */
export function hasPortLogs(domain: XmlTree): boolean {
  return PORTS.flatMap((kind) => elementsAt(domain, "devices", kind)).some(
    (port) => port.attributes.type === "file" || elementsAt(port, "log").length > 0,
  );
}

/** Returns the file to which libvirt writes the output of the VM's console, if there is one. */
export function consoleLogOf(domain: XmlTree): string | undefined {
  const ports = ["serial", "console"].flatMap((kind) => elementsAt(domain, "devices", kind));
  const files = ports.map((port) =>
    port.attributes.type === "file" ? attributeAt(port, "path", "source") : attributeAt(port, "file", "log"),
  );
  return files.find(Boolean);
}

/** Gives each log without a path a file in libvirt's log folder. It is named by UUID, so no other VM shares it. */
export function withPortLogs(domain: XmlTree): XmlTree {
  return PORTS.reduce((tree, kind) => {
    const ports = elementsAt(tree, "devices", kind);
    return changedAt(tree, ["devices", kind], (port) => {
      // libvirt lists the first serial port a second time, as a console.
      const isAlias = kind === "console" && attributeAt(port, "type", "target") === "serial";
      const name = isAlias ? "serial0" : `${kind}${ports.indexOf(port)}`;
      const stem = join(LOG_FOLDER, `sojourn-${textAt(domain, "uuid")}-${name}`);
      const isFile = port.attributes.type === "file";
      const logged = withDefault(port, "log", { file: isFile ? `${stem}-copy.log` : `${stem}.log` });
      return isFile ? withDefault(logged, "source", { path: `${stem}.log` }) : logged;
    });
  }, domain);
}

function withDefault(port: XmlTree, child: string, defaults: XmlTree["attributes"]): XmlTree {
  return changedAt(port, [child], ({ attributes, children }) =>
    treeOf(child, { ...defaults, ...attributes }, children),
  );
}
