/**
 * The hotplug script by which Xen connects a network card of a VM that arrives. Xen's own script starts some forty
 * processes for this, and the frozen guest waits for them. This one does the same with four. It is used only where
 * Xen's scripts are as Debian has them: an administrator may have changed them, and other distributions also write
 * firewall rules.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { checksumOf, MARK } from "../../system/marked-file.ts";
import { installScript, SCRIPTS_FOLDER } from "./block-script.ts";

const VIF_SCRIPT = "vif-sojourn";
/** The files that make up Xen's own network script. */
export const THEIRS: readonly string[] = ["vif-bridge", "vif-common.sh", "xen-network-common.sh"];
/** The checksum of the files in `THEIRS`, as Debian 12 and 13 ship them. */
const KNOWN = "cc3c1ff31fcffc15";
export const HOOKS_FOLDER = "vif-post.d";

const SCRIPT = `#!/bin/bash
# Connects a network card of a domain that Sojourn has moved here. ${MARK}
connect_quickly() {
  local path value bridge= mtu
  [ "$*" = "online type_if=vif" ] && [[ "$vif" =~ ^vif([0-9]+)\\.([0-9]+)$ ]] || return
  local front=/local/domain/\${BASH_REMATCH[1]}/device/vif/\${BASH_REMATCH[2]}
  while read -r path _ value; do
    case "\${path##*/}" in
      # The value is in quotes.
      bridge) value=\${value#?} bridge=\${value%?} ;;
      vifname | mtu) return 1 ;;
    esac
  done < <(xenstore-ls -f "$XENBUS_PATH")
  [ -n "$bridge" ] && read -r mtu <"/sys/class/net/$bridge/mtu" || return
  ip link set dev "$vif" address fe:ff:ff:ff:ff:ff mtu "$mtu" master "$bridge" up &&
    xenstore-write "$front/mtu" "$mtu" "$XENBUS_PATH/hotplug-status" connected
}
connect_quickly "$@" 2>/dev/null && exit 0
exec "$(dirname "$0")/vif-bridge" "$@"
`;

/** The script as a file to install. */
export function vifScriptEntry(folder = SCRIPTS_FOLDER): { path: string; text: string; mode: number } {
  return { path: join(folder, VIF_SCRIPT), text: SCRIPT, mode: 0o755 };
}

/**
 * Installs or updates the script in xl's folder, and returns its name. Returns undefined if this host's VMs have to use
 * Xen's own script.
 */
export function installVifScript(folder = SCRIPTS_FOLDER, xlConf = "/etc/xen/xl.conf"): string | undefined {
  try {
    const theirs = THEIRS.map((name) => readFileSync(join(folder, name), "utf8"));
    if (checksumOf(theirs.join("")) !== KNOWN) return undefined;
    const hooks = join(folder, HOOKS_FOLDER);
    if (existsSync(hooks) && readdirSync(hooks).some((name) => name.endsWith(".hook"))) return undefined;
    if (/^\s*vif\.default\.script/m.test(readFileSync(xlConf, "utf8"))) return undefined;
    installScript(vifScriptEntry(folder));
    return VIF_SCRIPT;
  } catch {
    // A file of Xen is missing, or another program's file has our script's name: use Xen's own script.
    return undefined;
  }
}
