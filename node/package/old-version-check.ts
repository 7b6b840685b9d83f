/**
 * The part of the package's scripts that refuses to replace a version that is too old, while its VMs run. The new daemon
 * could not take those guests over. It runs before the new files are unpacked, so it asks the old program.
 */

import { PACKAGED_PROGRAM, PROGRAM_FOLDER } from "../config/package-places.ts";
import { RELEASE } from "../version.ts";

const NODE = `${PROGRAM_FOLDER}/node_modules/node/bin/node`;

/** Prints the names of this host's VMs that are not off. Its input is the output of `info --json` and `list --json`. */
const RUNNING = `const [{ host }, rows] = JSON.parse(require("fs").readFileSync(0, "utf8"));
const off = ["stopped", "shutoff", "crashed", "gone"];
console.log(rows.filter((row) => row.host === host && !off.includes(row.state)).map((row) => row.name).join(", "))`;

/** Needs `data`, the service's data folder. Without a daemon, any guest on this machine may be one of its VMs. */
export const REFUSE_OLD_VERSION = `installed=$(${PACKAGED_PROGRAM} version 2>/dev/null | grep -oE '[0-9]+[.][0-9]+[.][0-9]+' | head -n 1)
if [ -n "$installed" ] && ! printf '%s\\n' ${RELEASE.oldest} "$installed" | sort -CV; then
  why=
  if info=$(${PACKAGED_PROGRAM} info --json 2>/dev/null) && rows=$(${PACKAGED_PROGRAM} list --json 2>/dev/null); then
    running=$(printf '[%s,%s]' "$info" "$rows" | ${NODE} -e '${RUNNING}')
    [ -z "$running" ] || why="these VMs run: $running"
  elif ls "$data"/vbds/* >/dev/null 2>&1; then
    if cut -d '' -f 1 /proc/[0-9]*/cmdline 2>/dev/null | grep -qaE 'qemu-(system|kvm)' || [ "$(xl list 2>/dev/null | wc -l)" -gt 2 ]; then
      why='guests run that may be its VMs. Start its daemon, so that it can tell'
    fi
  fi
  if [ -n "$why" ]; then
    echo "This host runs a Sojourn before ${RELEASE.oldest}, and $why." >&2
    echo 'Update it to ${RELEASE.oldest}, or stop its VMs and install this version. Nothing was changed.' >&2
    exit 1
  fi
fi
`;
