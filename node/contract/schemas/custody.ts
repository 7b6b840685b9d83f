/** Schemas for which host had a VM when, and for the result of `recover`. */

import { z } from "zod";
import { GenerationNumber, Seen } from "./values.ts";

const Texts = z.array(z.string()).readonly();
const Generations = z.array(GenerationNumber).readonly();

const Certificate = z.strictObject({
  domain: z.string(),
  kind: z.string(),
  generation: GenerationNumber,
  from: z.string(),
  to: z.string(),
  fromName: z.string(),
  toName: z.string(),
  previous: z.string().describe("hash of the certificate before"),
  digest: z.string().describe("digest of the writes of the generation that ended"),
  timeMs: z.number(),
  word: z.string(),
  signedBy: Texts,
  votedBy: Texts.describe(
    "for an adoption by an election: the hosts whose signed votes `word` has",
  ).exactOptional(),
  fromSignature: z
    .string()
    .describe("signature of the giving host over the certificate's bytes, in hexadecimal digits")
    .exactOptional(),
  toSignature: z.string().exactOptional(),
});

/**
 * A VM's signed ownership history (chain of custody): its moves between hosts, the oldest first, and the result of
 * their check.
 */
export const CustodyChain = z.strictObject({
  certificates: z.array(Certificate).readonly(),
  problems: Texts.describe(
    "empty if each certificate is signed by the hosts it names and follows the one before it",
  ),
  incomplete: Generations.describe(
    "generations whose certificate still lacks the signature of one of its two hosts",
  ),
  gaps: Generations.describe(
    "generations whose certificate does not link to an earlier one, because the giving host knew none",
  ),
  cutOff: Generations.describe(
    "generations that an adoption discarded: the VM continued from an earlier one",
  ),
});
export type CustodyChain = z.infer<typeof CustodyChain>;

/** A VM's signed ownership history, as the VM's host has it. If that host does not answer, this host's own copy. */
export const CustodyReport = z.strictObject({
  ...CustodyChain.shape,
  domain: z.string(),
  name: z.string(),
  unreached: z
    .string()
    .describe("the VM's host, if it did not answer; it may know later generations")
    .exactOptional(),
  ...Seen,
});
export type CustodyReport = z.infer<typeof CustodyReport>;

/** The result of `recover`: what the hosts said about the VM, and what was done. */
export const RecoverReport = z.strictObject({
  domain: z.string(),
  name: z.string(),
  found: Texts.describe("what each of the two hosts said at first"),
  did: Texts,
  decision: z.string().describe("the last decision; nothing when nothing is left to do"),
  where: z.string().describe("the name of the VM's host, unknown or conflict"),
  advice: z.string().exactOptional(),
  adoption: z
    .strictObject({ from: z.string(), generation: GenerationNumber })
    .describe("what recover --adopt would run the VM from, and under which generation")
    .exactOptional(),
});
export type RecoverReport = z.infer<typeof RecoverReport>;
