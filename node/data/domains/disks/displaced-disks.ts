/** Tells the user that a running guest's disk is no longer the file at its path, and how to keep either file. */

import { lstatSync, statSync } from "node:fs";
import { toType } from "../../../../protocol/command-text.ts";
import { fileIdOf } from "../../../../storage/files/held-file.ts";
import { nameOfLink } from "../../../../storage/files/process-files.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";

type Domain = { record: { name: string }; hypervisor: Pick<Hypervisor, "manager"> };

/** `link` leads to the guest's file; undefined if that was not found. */
export function displacedError(domain: Domain, path: string, link?: string): NodeError {
  const { name } = domain.record;
  const { uses, keep } = fateOf(domain, path, link);
  const remedy =
    fileIdOf(path) === undefined ? keep : `${keep}; to boot from the new file instead, ${restartOf(name)}`;
  return new NodeError("VBD_REPLACED", { domain: name, path, uses, remedy });
}

/** Returns what the guest uses, and how to keep that. */
function fateOf(
  { record: { name }, hypervisor }: Domain,
  path: string,
  link: string | undefined,
): { uses: string; keep: string } {
  if (link === undefined) return { uses: "another file", keep: `move the guest's file back to ${path}` };
  const { name: now, isDeleted } = nameOfLink(link);
  if (!isDeleted) {
    const isLink =
      lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink() ||
      statSync(link, { throwIfNoEntry: false })?.isBlockDevice();
    const back = isLink ? toType`ln -sfn ${now} ${path}` : toType`mv --backup=numbered ${now} ${path}`;
    return { uses: now, keep: `${back} puts the guest's disk back` };
  }
  const copy = toType`cp --backup=numbered --sparse=always ${link} ${path}`;
  const keep =
    hypervisor.manager === undefined
      ? `${toType`sojourn migrate ${name} HOST`} or ${toType`sojourn backup ${name} --to FOLDER`} saves the guest's disk`
      : `to keep the guest's disk, ${toType`virsh suspend ${name}`}, ${copy}, ${restartOf(name)}`;
  return { uses: "a deleted file, which is lost when the guest ends", keep };
}

function restartOf(name: string): string {
  return `${toType`sojourn destroy ${name}`} and ${toType`sojourn start ${name}`}`;
}
