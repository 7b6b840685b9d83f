/** What is checked on both hosts after every step: nothing was denied, and libvirt's files are as it made them. */

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import type { KvmHost } from "./kvm-host.ts";
import type { Lab } from "./lab.ts";

export type FileState = { isFolder: boolean; mode: number; owner: string };
/** Files by their paths. */
export type Listing = Record<string, FileState>;

const FOLDERS = "/etc/libvirt /var/lib/libvirt /var/lib/swtpm* /var/log/libvirt /var/log/swtpm /run/libvirt";
const IMAGES = "/var/lib/libvirt/images/";
/** Prints the denials since it last ran, also those of earlier boots. */
const NEW_DENIALS =
  "journalctl -q -o cat --cursor-file=/var/lib/lab-cursor _TRANSPORT=kernel _TRANSPORT=audit >/run/lab-journal && " +
  "{ grep -E 'apparmor=\"DENIED\"|avc: +denied|SELINUX_ERR' /run/lab-journal || true; }";

/** Debian denies these also to guests that Sojourn does not know. */
const DEBIANS_OWN = [
  // Debian 12, at each start of a guest with a TPM.
  /operation="open" .* name="\/etc\/ssl\/openssl\.cnf" pid=\d+ comm="swtpm" requested_mask="r"/,
  // Debian 13, whenever QEMU opens a logical volume.
  /operation="open" .* name="\/sys\/devices\/virtual\/block\/dm-\d+\/queue\/zoned" .* requested_mask="r"/,
];

/** Remembers the files that libvirt has made on this host and that are not known yet. They count for both hosts. */
export async function rememberFiles(lab: Lab, host: KvmHost): Promise<void> {
  const found = await listFiles(host);
  writeFileSync(referenceFile(lab), JSON.stringify({ ...found, ...reference(lab) }));
}

export async function audit(lab: Lab, step: string): Promise<void> {
  await lab.onBoth(async (host) => {
    if (!host.isOn) return;
    const lines = (await host.must(NEW_DENIALS)).split("\n");
    const denials = lines.filter((line) => !DEBIANS_OWN.some((own) => own.test(line))).join("\n");
    lab.expect(`${step}: nothing was denied on ${host.name}`, denials === "", denials);
    const worse = changesForTheWorse(reference(lab), await listFiles(host));
    lab.expect(`${step}: libvirt's files on ${host.name}`, worse.length === 0, worse.join("; "));
  });
}

/**
 * Names each folder whose mode has changed, each file that more users can use or its owner less, and each change of an
 * owner. Only disk images may change their owner: libvirt hands them to QEMU's user while their guest runs.
 */
export function changesForTheWorse(before: Listing, now: Listing): string[] {
  const describe = ({ mode, owner }: FileState): string => `${mode.toString(8)} ${owner}`;
  return Object.entries(now).flatMap(([path, is]) => {
    const was = before[path];
    const isImage = path.startsWith(IMAGES) && !is.isFolder;
    if (was === undefined) return isImage && (is.mode & 0o007) !== 0 ? [`${path} is ${describe(is)}`] : [];
    const gained = is.mode & ~was.mode;
    const lost = was.mode & ~is.mode & (isImage ? 0o700 : 0o7777);
    const isWorse = gained !== 0 || lost !== 0 || (is.owner !== was.owner && !isImage);
    return isWorse ? [`${path} was ${describe(was)}, and is ${describe(is)}`] : [];
  });
}

async function listFiles(host: KvmHost): Promise<Listing> {
  const { output } = await host.run(`find ${FOLDERS} ! -type l -printf '%y %m %u:%g %p\\n' 2>/dev/null`);
  const listing: Listing = {};
  for (const [, type, mode, owner, path] of output.matchAll(/^(\w) (\d+) (\S+) (.+)$/gm)) {
    // A running domain's folder has its number in the name, which differs from start to start.
    const name = path!.replace(/\/(domain-)?\d+-(?=[a-z])/, "/$1N-");
    listing[name] = { isFolder: type === "d", mode: Number.parseInt(mode!, 8), owner: owner! };
  }
  if (Object.keys(listing).length === 0) throw new Error(`${host.name} lists no files of libvirt: ${output}`);
  return listing;
}

function reference(lab: Lab): Listing {
  const file = referenceFile(lab);
  return existsSync(file) ? (JSON.parse(readFileSync(file, "utf8")) as Listing) : {};
}

function referenceFile(lab: Lab): string {
  return join(lab.folder, "libvirt-files.json");
}
