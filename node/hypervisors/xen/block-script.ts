/**
 * The hotplug script by which Xen attaches a virtual disk. The `disk` lines in a VM's configuration for xl name this
 * script and DOMAIN/VBD. The script then reads from a file which device of this host is meant. This file exists only
 * while this host has the VM. Without it nothing is attached, so a manual `xl migrate` or `xl create` fails here before
 * anything runs.
 */

import { join } from "node:path";
import { fileState, MARK, writeMarked } from "../../system/marked-file.ts";
import { HypervisorError } from "../errors.ts";
import { DEVICES_FOLDER } from "../kernel/udev-rules.ts";

export const BLOCK_SCRIPT = "block-sojourn";
export const SCRIPTS_FOLDER = "/etc/xen/scripts";

const SCRIPT = `#!/bin/bash
# Attaches a vbd of Sojourn: target=DOMAIN/VBD. ${MARK}
[ "$1" = remove ] && exit 0
own=\${XENBUS_PATH#/local/domain/0/}
# A frozen guest waits for this script, and Xen's own functions start some twenty processes. So the usual case needs only
# three. If anything here is in doubt, the code below decides, and says why.
add_quickly() {
  local path value target= taken= device number
  while read -r path _ value; do
    # The value is in quotes.
    value=\${value#?} value=\${value%?}
    case "\${path#/local/domain/0/}" in
      "$own/params") target=$value ;;
      */params) taken="$taken $value" ;;
    esac
  done < <(xenstore-ls -f backend/vbd)
  [[ "$target" =~ ^[0-9a-f-]+/[A-Za-z0-9_-]+$ && "$taken " != *" $target "* ]] || return
  # Ignore its result: the file has no end of line.
  read -r device <"${DEVICES_FOLDER}/$target"
  [ -b "$device" ] && number=$(stat -L -c %t:%T "$device") || return
  xenstore-write "$XENBUS_PATH/node" "$device" "$XENBUS_PATH/physical-device" "$number" \\
    "$XENBUS_PATH/physical-device-path" "$device" "$XENBUS_PATH/hotplug-status" connected
}
[ "$1" = add ] && add_quickly 2>/dev/null && exit 0
dir=$(dirname "$0")
# A shell goes on without it, and a domain would have disks that never answer.
. "$dir/block-common.sh" || exit 1
case "$command" in
  add)
    target=$(xenstore_read "$XENBUS_PATH/params")
    case "$target" in
      *..*|/*) fatal "block-sojourn: $target is not DOMAIN/VBD" ;;
    esac
    domain=\${target%%/*}
    # Whatever fails unasked ends the script, without a sentence.
    device=$(cat "${DEVICES_FOLDER}/$target" 2>/dev/null || true)
    if [ -z "$device" ] || [ ! -b "$device" ]; then
      fatal "block-sojourn: Sojourn does not run this domain on this host, so xl may not; 'sojourn show $domain' says where it is, 'sojourn start $domain' boots it there, 'sojourn migrate $domain HOST' brings it"
    fi
    # One domain at a time, whatever xl was told: a second one under another name would write to the same disk.
    for other in $(xenstore-list backend/vbd 2>/dev/null); do
      xenstore-exists "/local/domain/$other" || continue
      for number in $(xenstore-list "backend/vbd/$other" 2>/dev/null); do
        [ "backend/vbd/$other/$number" = "$own" ] && continue
        if [ "$(xenstore-read "backend/vbd/$other/$number/params" 2>/dev/null)" = "$target" ]; then
          fatal "block-sojourn: $target is in use by domain $other of this host: Sojourn runs it already, and 'sojourn stop $domain' ends it"
        fi
      done
    done
    xenstore_write "$XENBUS_PATH/node" "$device"
    write_dev "$device"
    exit 0
    ;;
esac
`;

/** The script as a file to install. */
export function blockScriptEntry(folder = SCRIPTS_FOLDER): { path: string; text: string; mode: number } {
  return { path: join(folder, BLOCK_SCRIPT), text: SCRIPT, mode: 0o755 };
}

/**
 * Installs or updates the script in xl's folder. Throws HYPERVISOR_PROCESS_FAILED if another program's file has its name.
 */
export function installBlockScript(folder = SCRIPTS_FOLDER): void {
  installScript(blockScriptEntry(folder));
}

/** Installs or updates a hotplug script. Throws HYPERVISOR_PROCESS_FAILED if another program's file has its name. */
export function installScript({ path, ...file }: { path: string; text: string; mode: number }): void {
  const state = fileState(path, file);
  if (state === "same") return;
  if (state === "foreign") {
    const reason = `${path} is there and was not written by sojourn; move it out of the way`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }
  writeMarked(path, file);
}
