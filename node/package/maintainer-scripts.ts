/**
 * The scripts that dpkg and rpm run when the package is installed, updated or removed. The daemon is restarted, but never the
 * unit `sojourn-domains`, because stopping it would end the host's VMs. Guests run on, but a VM with automatic failover
 * only while its lease lasts: the fencing process ends it if the daemon stays away for longer
 * (docs/guides/failover.md).
 */

import { limitFiles } from "../cli/setup/shutdown-limits.ts";
import { DAEMON_UNIT, DOMAINS_UNIT, UNIT_FOLDER } from "../cli/setup/systemd.ts";
import { PACKAGED_DATA_FOLDER, PACKAGED_PROGRAM } from "../config/package-places.ts";
import { ALLOW_ALL_WRITES } from "../hypervisors/read-only-volumes.ts";
import { blockScriptEntry } from "../hypervisors/xen/block-script.ts";
import { vifScriptEntry } from "../hypervisors/xen/vif-script.ts";
import { MARK } from "../system/marked-file.ts";
import { PORT_UNIT } from "../system/own-unit.ts";
import type { HostFiles } from "./host-files.ts";
import { REFUSE_OLD_VERSION } from "./old-version-check.ts";

const UNITS = `${DAEMON_UNIT} ${DOMAINS_UNIT}`;
const HAS_SYSTEMD = "[ -d /run/systemd/system ]";

/**
 * If the data folder is a symbolic link, dpkg would delete it with the package. So the link gets this name during the
 * removal.
 */
const LINK_ASIDE = `${PACKAGED_DATA_FOLDER}.link`;
const RESTORE_LINK = `
if [ -L ${LINK_ASIDE} ]; then
  [ -e ${PACKAGED_DATA_FOLDER} ] || [ -L ${PACKAGED_DATA_FOLDER} ] || mv -T ${LINK_ASIDE} ${PACKAGED_DATA_FOLDER}
  rm -f ${LINK_ASIDE}
fi
`;

/** A shell function that removes files which `sojourn setup` wrote, and their folders if nothing else is there. */
const REMOVE_OURS = `remove_ours() {
  for file in "$@"; do
    if grep -qs '${MARK}' "$file"; then rm -f "$file"; rmdir "$(dirname "$file")" 2>/dev/null || true; fi
  done
}
`;

/**
 * Sets `data` to the service's data folder, as `serviceDataFolder` finds it. The program is gone when this runs. The
 * second `sed` undoes the escapes of the unit file.
 */
const FIND_DATA_FOLDER = String.raw`unit=${UNIT_FOLDER}/${DAEMON_UNIT}
data=$(sed -nE 's/^ExecStart=.* up (.* )?--data-dir[ =]("(([^"\\]|\\.)*)"|([^ "]+)).*/\3\5/p' "$unit" "$unit".d/*.conf 2>/dev/null |
  grep -E '^/([^$%]|%%|[$][$])*$' | tail -n 1 | sed -E 's/%%/%/g; s/[$][$]/$/g; s/\\(.)/\1/g')
[ -n "$data" ] || data=${PACKAGED_DATA_FOLDER}
`;

/** A purge removes the units that name another data folder, so a new installation would not find that folder. */
const TELL_DATA_FOLDER = String.raw`  if [ "$data" != ${PACKAGED_DATA_FOLDER} ]; then
    word=$(printf '%s\n' "$data" | sed "/[^A-Za-z0-9_./-]/{s/'/'\"'\"'/g; s/.*/'&'/;}")
    echo "A new installation uses ${PACKAGED_DATA_FOLDER}, which may hold an outdated copy. Before you start its daemon, type:"
    printf '  sojourn setup --service --data-dir %s\n' "$word"
  fi`;

const RESTART = `  if ${HAS_SYSTEMD}; then
    systemctl daemon-reload || true
    # The kernel modules of the package's list, which are otherwise loaded at the next boot.
    systemctl restart systemd-modules-load.service || true
    # Guests run on meanwhile, and the new daemon takes them over.
    systemctl try-restart ${DAEMON_UNIT} || true
  fi
  if [ -e /run/udev/control ]; then udevadm control --reload || true; fi
  if [ ! -e ${PACKAGED_DATA_FOLDER}/config.json ] && [ ! -e ${UNIT_FOLDER}/${DAEMON_UNIT} ]; then
    echo 'Next: "sojourn init" or "sojourn join", then "systemctl start sojourn sojourn-domains".'
  fi`;

/** Fails, and so prevents the removal, while a running VM needs a daemon. */
const STOP = `  ${PACKAGED_PROGRAM} down --all --if-unneeded
  if ${HAS_SYSTEMD}; then
    # Stopping this unit ends the host's VMs. Here they stay as they are, also under the unit of an earlier version.
    drop_in=/run/systemd/system/${DOMAINS_UNIT}.d
    mkdir -p "$drop_in"
    printf '[Service]\\nExecStop=\\nExecStopPost=\\n' >"$drop_in/removed.conf"
    systemctl daemon-reload || true
    systemctl stop ${UNITS} ${PORT_UNIT} || true
    rm -rf "$drop_in"
  fi
  # Copies on logical volumes are still read-only if no daemon has run since the boot.
  if command -v lvchange >/dev/null; then ${ALLOW_ALL_WRITES} || true; fi`;

function isLink(path: string): boolean {
  return path.includes(".wants/");
}

function replaceFormerFiles(formerPaths: readonly string[]): string {
  return `  # Files in /etc that hide the package's make room for them, unless somebody has changed them.
  ${PACKAGED_PROGRAM} setup --service --yes >/dev/null || true
  for link in ${formerPaths.filter(isLink).join(" ")}; do
    # A link that "setup" made leads nowhere once its unit is gone.
    if [ -L "$link" ] && [ ! -e "$link" ]; then rm "$link"; fi
  done`;
}

/**
 * rpm passes the number of versions that stay installed. The scripts make the folders, because rpm would delete a link
 * that stands in the place of a folder of the package.
 */
export function rpmScripts({
  folders,
  formerPaths,
}: HostFiles): Record<"pre" | "post" | "preun" | "postun", string> {
  const makeFolders = folders.map(
    ({ path, mode }) => `[ -e ${path} ] || install -d -m ${mode.toString(8)} ${path} || true`,
  );
  return {
    pre: script(`${FIND_DATA_FOLDER}${REFUSE_OLD_VERSION}`),
    post: script(`${makeFolders.join("\n")}
${replaceFormerFiles(formerPaths)}
if [ "$1" = 1 ]; then systemctl --no-reload --quiet enable ${UNITS} || true; fi
${RESTART}
`),
    preun: script(`if [ "$1" = 0 ]; then
${STOP}
  systemctl --no-reload --quiet disable ${UNITS} || true
fi
`),
    postun: script(`${REMOVE_OURS}
${FIND_DATA_FOLDER}
if [ "$1" = 0 ]; then
  remove_ours ${limitFiles().join(" ")}
  if ls "$data"/networks/undo/*.sh >/dev/null 2>&1; then
    echo 'The bridges and links of the networks stay for the running VMs. A reboot removes them.'
  fi
fi
if ${HAS_SYSTEMD}; then systemctl daemon-reload || true; fi
`),
  };
}

export function maintainerScripts(
  formerPaths: readonly string[],
): Record<"preinst" | "postinst" | "prerm" | "postrm", string> {
  return {
    preinst: script(`${RESTORE_LINK}${FIND_DATA_FOLDER}${REFUSE_OLD_VERSION}`),
    postinst: script(`${RESTORE_LINK}
if [ "$1" = configure ]; then
${replaceFormerFiles(formerPaths)}
  deb-systemd-helper unmask ${UNITS} >/dev/null || true
  for unit in ${UNITS}; do
    if deb-systemd-helper --quiet was-enabled "$unit"; then deb-systemd-helper enable "$unit" >/dev/null || true
    else deb-systemd-helper update-state "$unit" >/dev/null || true; fi
  done
${RESTART}
fi
`),
    prerm: script(`
if [ "$1" = remove ]; then
${STOP}
  if [ -L ${PACKAGED_DATA_FOLDER} ]; then mv -T ${PACKAGED_DATA_FOLDER} ${LINK_ASIDE}; fi
fi
`),
    postrm: script(afterRemoval(formerPaths.filter((path) => !isLink(path)))),
  };
}

function afterRemoval(files: readonly string[]): string {
  return `${RESTORE_LINK}
${REMOVE_OURS}
${FIND_DATA_FOLDER}
if [ "$1" = remove ]; then
  deb-systemd-helper mask ${UNITS} >/dev/null || true
  remove_ours ${limitFiles().join(" ")}
  if ls "$data"/networks/undo/*.sh >/dev/null 2>&1; then
    echo 'The bridges and links of the networks stay for the running VMs. "apt purge sojourn" or a reboot removes them.'
  fi
fi
if [ "$1" = purge ]; then
  deb-systemd-helper purge ${UNITS} >/dev/null || true
  deb-systemd-helper unmask ${UNITS} >/dev/null || true
  remove_ours ${[...files, blockScriptEntry().path, vifScriptEntry().path].join(" ")}
  # Bridges, ties and gateways of the cluster's networks. The daemon wrote these scripts before it made them.
  for undo in "$data"/networks/undo/*.sh; do
    if [ -f "$undo" ] && sh -e "$undo"; then rm "$undo"; fi
  done
  if [ -e "$data"/config.json ]; then
    printf '%s stays: it has the disks of VMs. Delete it yourself when no VM needs it.\\n' "$data"
  fi
${TELL_DATA_FOLDER}
fi
if ${HAS_SYSTEMD}; then systemctl daemon-reload || true; fi
`;
}

function script(body: string): string {
  return `#!/bin/sh\nset -e\n${body}`;
}
