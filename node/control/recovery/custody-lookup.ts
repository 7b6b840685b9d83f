/** Looks up a VM's signed ownership history on any host. Merges this host's copy with that of the VM's present host. */

import { merged, type SignedCertificate } from "../../../protocol/custody.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { CustodyReport } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ControlDeps } from "../deps.ts";
import { reportOf } from "./chain-report.ts";
import type { CustodyKeeper } from "./custody-keeper.ts";
import type { RecoveryAsker } from "./requests.ts";
import { cryptoFor } from "./signature-checks.ts";

export type CustodyLookupDeps = ControlDeps<"self" | "hostName" | "log"> & {
  custody: Pick<CustodyKeeper, "chain">;
  asker: Pick<RecoveryAsker, "ask">;
  nameOf(host: string): string;
  /**
   * Finds a VM that this host has a record of or has heard of. `owner`: the host that has the VM, according to the
   * newest record.
   */
  find(query: string): Promise<{ id: string; name: string; owner: string | undefined } | undefined>;
};

const ASK_TIMEOUT_MS = 5_000;

/**
 * Returns the VM's signed ownership history as the VM's present host has it. If that copy is not valid, returns this
 * host's own copy and the problems of the other one. Throws DOMAIN_UNKNOWN.
 */
export async function lookUpCustody(deps: CustodyLookupDeps, query: string): Promise<CustodyReport> {
  const { self, hostName, custody, nameOf } = deps;
  const found = await deps.find(query);
  if (found === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  const { id, name, owner } = found;
  const known = await custody.chain(id);
  const told = owner === undefined || owner === self ? undefined : await ask(deps, { id, owner });
  const crypto = await cryptoFor([...known, ...(told ?? [])]);
  if (told === undefined) {
    const note = owner === undefined || owner === self ? {} : { unreached: nameOf(owner) };
    return {
      domain: id,
      name,
      ...reportOf(known, { nameOf, crypto }),
      seenBy: hostName,
      ageSeconds: 0,
      ...note,
    };
  }
  const { chain, problems } = merged(known, told, { domain: id, crypto });
  const teller = nameOf(owner!);
  // If the other host's chain is not valid, do not merge it into this host's own.
  const isSound = problems.length === 0 || known.length === 0;
  const report = reportOf(isSound ? chain : known, { nameOf, crypto });
  return {
    domain: id,
    name,
    ...report,
    problems: isSound ? problems : problems.map((problem) => `in the copy from ${teller}: ${problem}`),
    seenBy: teller,
    ageSeconds: 0,
  };
}

async function ask(
  { asker, log }: CustodyLookupDeps,
  { id, owner }: { id: string; owner: string },
): Promise<readonly SignedCertificate[] | undefined> {
  try {
    return await asker.ask(owner, "chain", { domain: id }, AbortSignal.timeout(ASK_TIMEOUT_MS));
  } catch (error) {
    log.debug("an ownership history was not told", {
      domain: id,
      source: owner,
      reason: messageOf(error),
    });
    return undefined;
  }
}
