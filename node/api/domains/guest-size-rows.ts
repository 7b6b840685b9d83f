/** Adds the size that the guest sees to the qcow2 disks of this host's VMs. Other hosts publish only that size. */

import type { DomainRow } from "../../contract/api.ts";
import { guestSizesOf } from "../../control/placement/guest-sizes.ts";
import type { ApiDeps } from "../deps.ts";

export async function withGuestSizes(
  { metadata, self }: Pick<ApiDeps, "metadata" | "self">,
  rows: readonly DomainRow[],
): Promise<DomainRow[]> {
  const own = new Map(
    (await metadata.domains.list()).flatMap((each) => (each.owner === self ? [[each.id, each]] : [])),
  );
  const sized = async (row: DomainRow): Promise<DomainRow> => {
    const record = own.get(row.id);
    const sizes = record && (await guestSizesOf(metadata, record));
    if (!sizes?.size) return row;
    const vbds = row.vbds.map((vbd) =>
      sizes.has(vbd.name) ? { ...vbd, guestBytes: sizes.get(vbd.name)! } : vbd,
    );
    return { ...row, vbds };
  };
  return Promise.all(rows.map(sized));
}
