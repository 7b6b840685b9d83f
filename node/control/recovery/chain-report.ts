/**
 * Prepares a VM's signed ownership history (the "chain of custody") for users and programs: checks it and adds the
 * hosts' names. Also parses a printed chain.
 */

import { z } from "zod";
import {
  CERTIFICATES_MAX,
  type CustodyCrypto,
  type SignedCertificate,
  verifyChain,
} from "../../../protocol/custody.ts";
import { explainIssues } from "../../../protocol/issue-words.ts";
import { CustodyRecord } from "../../../storage/metadata/records.ts";
import type { CustodyChain } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { custodyCrypto } from "../../transport/certificates.ts";
import { votersOf } from "./votes.ts";

/** Largest text, in characters, that is read as a chain. The longest chain that a host keeps is shorter. */
export const CHAIN_TEXT_SIZE_MAX = 16 << 20;

const { certificate, fromSignature, toSignature } = CustodyRecord.shape;

/** The output of `history --verify --json`, without the fields for human readers. */
const PrintedChain = z.object({
  certificates: z
    .array(z.object({ ...certificate.shape, fromSignature, toSignature }))
    .min(1)
    .max(CERTIFICATES_MAX),
});

export function reportOf(
  chain: readonly SignedCertificate[],
  { nameOf, crypto }: { nameOf(host: string): string; crypto: CustodyCrypto },
): CustodyChain {
  const votes = chain.map(({ certificate: facts }) => votersOf(facts));
  const certificates = chain.map(({ certificate: facts, ...signatures }, index) => ({
    ...facts,
    fromName: nameOf(facts.from),
    toName: nameOf(facts.to),
    signedBy: [
      ...(signatures.fromSignature === undefined ? [] : [nameOf(facts.from)]),
      ...(signatures.toSignature === undefined ? [] : [nameOf(facts.to)]),
    ],
    ...(votes[index] && { votedBy: votes[index].valid.map(nameOf) }),
    ...signatures,
  }));
  const findings = verifyChain(chain, crypto);
  const forged = certificates.flatMap(({ generation }, index) =>
    (votes[index]?.forged ?? []).map(
      (host) => `generation ${generation}: the failover vote of ${nameOf(host)} has an invalid signature`,
    ),
  );
  return { certificates, ...findings, problems: [...findings.problems, ...forged] };
}

/**
 * Reads a chain that `history --verify --json` printed. The text alone is enough to check it: host ids are
 * public keys. Throws USAGE.
 */
export function readChain(text: string, file: string): CustodyChain {
  let value: unknown;
  try {
    value = JSON.parse(text);
  } catch (cause) {
    throw new NodeError("USAGE", { reason: `${file} is not JSON` }, { cause });
  }
  const parsed = PrintedChain.safeParse(value);
  if (!parsed.success) {
    const reason = `${file} is not what \`history VM --verify --json\` prints: ${explainIssues(parsed.error)}`;
    throw new NodeError("USAGE", { reason });
  }
  const chain = parsed.data.certificates.map(
    ({ fromSignature: from, toSignature: to, ...facts }): SignedCertificate => ({
      certificate: facts,
      ...(from === undefined ? {} : { fromSignature: from }),
      ...(to === undefined ? {} : { toSignature: to }),
    }),
  );
  return reportOf(chain, { nameOf: (host) => host.slice(-8), crypto: custodyCrypto });
}
