/**
 * Builds libvirt's modular daemons (`virtqemud` and its siblings) for Debian 12, in the project's cache folder. RHEL and
 * Fedora run them in place of `libvirtd`. No Debian package has them, but Debian's source package does. Needs root.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { buildFromSource } from "../source-package.ts";
import { RELEASES, rootOf } from "./host-root.ts";

export const MODULAR_DAEMONS = [
  ...["virtqemud", "virtnetworkd", "virtstoraged", "virtsecretd"],
  ...["virtnodedevd", "virtnwfilterd", "virtinterfaced"],
];

/** Has `usr` and `etc`, with the daemons, their systemd units and their settings. Lay it over a Debian 12 with libvirt. */
export const MODULAR_FILES = `${rootOf("12")}-modular`;

const BUILD_TOOLS = [
  ...["meson", "libxml2-utils", "xsltproc", "python3-docutils", "libvirt0"],
  ...["libgnutls28-dev", "libtirpc-dev", "libxml2-dev", "libyajl-dev"],
  ...["libnl-3-dev", "libnl-route-3-dev", "libpciaccess-dev", "libudev-dev"],
];

/** Builds the daemons, unless the cache has them. Takes about three minutes. */
export async function buildModularDaemons(): Promise<void> {
  if (existsSync(MODULAR_FILES)) return;
  await buildFromSource(MODULAR_FILES, {
    source: `libvirt/${RELEASES["12"]}`,
    tools: BUILD_TOOLS,
    script: join(import.meta.dirname, "build-daemons.sh"),
    args: MODULAR_DAEMONS,
  });
}
