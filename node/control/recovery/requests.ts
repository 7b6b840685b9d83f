/**
 * RPC methods with which hosts ask each other who owns a VM, on a protocol of their own. The connection proves the
 * peer's identity, and a peer can report only its own state (its `Testimony`).
 */

import { z } from "zod";
import { CERTIFICATES_MAX, type SignedCertificate } from "../../../protocol/custody.ts";
import { withLayers } from "../../../protocol/layers.ts";
import { NAME_LENGTH_MAX } from "../../../protocol/limits.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import type { Testimony } from "../../../protocol/recovery.ts";
import { CustodyRecord } from "../../../storage/metadata/records.ts";
import type { RecoverReport } from "../../contract/api.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import type { Network } from "../../transport/network.ts";
import type { Links } from "../peers/links.ts";
import { answerOn, askHost, DomainDescribed, IdText } from "../peers/request.ts";

export const RECOVERY_PROTOCOL = "/sojourn/recovery/1";

const Generation = z.int().min(0);

/** Maximum number of VMs in one request. */
const DOMAINS_AT_ONCE_MAX = 256;

const Claim = z.strictObject({ owner: IdText, generation: Generation }).nullable();

const Ends = { migration: IdText, peer: IdText, generation: Generation };

const Testimonial = z.strictObject({
  host: IdText,
  claim: Claim,
  guest: z.enum(["running", "suspended", "incoming", "none"]),
  isStopped: z.boolean(),
  outgoing: z
    .strictObject({ ...Ends, phase: z.enum(["begun", "handed-over", "completed", "aborted"]) })
    .nullable(),
  incoming: z
    .strictObject({
      ...Ends,
      phase: z.enum(["receiving", "prepared", "owner", "synchronised", "aborted"]),
      missingBlocks: z.int().min(0).nullable(),
    })
    .nullable(),
  replica: Generation.nullable(),
});

const Question = z.discriminatedUnion("ask", [
  /** Asks the other host what its journal and its hypervisor say about the VM. */
  z.strictObject({ ask: z.literal("custody"), domain: IdText }),
  /** Asks who owns each of these VMs according to the other host's journal. */
  z.strictObject({ ask: z.literal("claims"), domains: z.array(IdText).max(DOMAINS_AT_ONCE_MAX) }),
  /**
   * Tells the other host that it has to do the next step of a recovery. That host then runs `recover`, and asks this
   * host what it knows.
   */
  z.strictObject({ ask: z.literal("your-turn"), domain: IdText }),
  /**
   * A user typed `recover` on this host, which has no copy of the VM. So this asks the other host, which says that it
   * has the VM, to recover it.
   */
  z.strictObject({ ask: z.literal("recover"), domain: IdText }),
  /** Asks for the VM's signed ownership history, as far as the other host has it. */
  z.strictObject({ ask: z.literal("chain"), domain: IdText }),
  /**
   * Sends certificates to which this host has just added its signature. Each records a VM's move between these two
   * hosts.
   */
  z.strictObject({ ask: z.literal("signed"), certificates: z.array(CustodyRecord).max(16) }),
]);
type Question = z.infer<typeof Question>;

const CustodyAnswer = z.strictObject({ testimony: Testimonial, description: DomainDescribed.nullable() });
const TurnAnswer = z.strictObject({ did: z.array(z.string().max(4096)).max(16) });
const Line = z.string().max(4096);
const RecoverAnswer = z.strictObject({
  domain: IdText,
  name: z.string().max(NAME_LENGTH_MAX),
  found: z.array(Line).max(16),
  did: z.array(Line).max(16),
  decision: z.string().max(64),
  where: z.string().max(256),
  advice: z.exactOptional(Line),
  adoption: z.exactOptional(z.strictObject({ from: z.string().max(64), generation: Generation })),
});

export type Custody = { testimony: Testimony; description: DomainDescription | undefined };

export type RecoveryAnswers = {
  custody(domain: string): Promise<Custody>;
  claims(domains: readonly string[]): Promise<readonly Testimony["claim"][]>;
  yourTurn(peer: string, domain: string): Promise<readonly string[]>;
  recover(domain: string): Promise<RecoverReport>;
  chain(domain: string): Promise<readonly SignedCertificate[]>;
  signed(peer: string, certificates: readonly SignedCertificate[]): Promise<void>;
};

export function answerRecovery(network: Network, answers: RecoveryAnswers): Promise<void> {
  return answerOn(network, { protocol: RECOVERY_PROTOCOL, question: Question }, async (peer, question) => {
    if (question.ask === "claims")
      return (await answers.claims(question.domains)).map((claim) => claim ?? null);
    if (question.ask === "recover") return answers.recover(question.domain);
    if (question.ask === "chain") return answers.chain(question.domain);
    if (question.ask === "signed") return answers.signed(peer, question.certificates);
    if (question.ask === "your-turn") return { did: await answers.yourTurn(peer, question.domain) };
    const { testimony, description } = await answers.custody(question.domain);
    return { testimony: nulled(testimony), description: description ? withoutSecrets(description) : null };
  });
}

/** Any member may ask, so leave out the TPM's state, passwords and layers. No host runs the VM from this description. */
function withoutSecrets(domain: DomainDescription): DomainDescription {
  return { ...domain, config: withLayers(traitsOf(domain.hypervisor).withoutSecrets(domain.config), []) };
}

export class RecoveryAsker {
  readonly #links: Links;

  constructor(links: Links) {
    this.#links = links;
  }

  async custody(host: string, domain: string, signal: AbortSignal): Promise<Custody> {
    const answer = await this.#ask(host, { ask: "custody", domain }, signal);
    const { testimony, description } = CustodyAnswer.parse(answer);
    if (testimony.host !== host)
      throw new Error(`${host} answered with the state of another host, ${testimony.host}`);
    const { claim, outgoing, incoming, replica, ...rest } = testimony;
    return {
      testimony: {
        ...rest,
        claim: claim ?? undefined,
        outgoing: outgoing ?? undefined,
        incoming:
          incoming === null ? undefined : { ...incoming, missingBlocks: incoming.missingBlocks ?? undefined },
        replica: replica ?? undefined,
      },
      description: description ?? undefined,
    };
  }

  /** Returns each VM's owner according to the host's journal. */
  async claims(
    host: string,
    domains: readonly string[],
    signal: AbortSignal,
  ): Promise<readonly Testimony["claim"][]> {
    const claims: Testimony["claim"][] = [];
    for (let from = 0; from < domains.length; from += DOMAINS_AT_ONCE_MAX) {
      const part = domains.slice(from, from + DOMAINS_AT_ONCE_MAX);
      const answer = await this.#ask(host, { ask: "claims", domains: part }, signal);
      const said = z.array(Claim).length(part.length).parse(answer);
      claims.push(...said.map((claim) => claim ?? undefined));
    }
    return claims;
  }

  async yourTurn(host: string, domain: string, signal: AbortSignal): Promise<readonly string[]> {
    return TurnAnswer.parse(await this.#ask(host, { ask: "your-turn", domain }, signal)).did;
  }

  async recover(host: string, domain: string, signal: AbortSignal): Promise<RecoverReport> {
    return RecoverAnswer.parse(await this.#ask(host, { ask: "recover", domain }, signal));
  }

  async chain(host: string, domain: string, signal: AbortSignal): Promise<SignedCertificate[]> {
    const answer = await this.#ask(host, { ask: "chain", domain }, signal);
    return z.array(CustodyRecord).max(CERTIFICATES_MAX).parse(answer);
  }

  async signed(host: string, certificates: readonly SignedCertificate[], signal: AbortSignal): Promise<void> {
    await this.#ask(host, { ask: "signed", certificates: [...certificates] }, signal);
  }

  #ask(host: string, question: Question, signal: AbortSignal): Promise<unknown> {
    return askHost(this.#links, { host, protocol: RECOVERY_PROTOCOL }, question, signal);
  }
}

/**
 * Replaces `undefined` by `null`, because JSON leaves out undefined fields. `null` tells the other host "there is
 * none"; a missing field would tell it nothing.
 */
function nulled({ claim, outgoing, incoming, replica, ...rest }: Testimony): z.infer<typeof Testimonial> {
  return {
    ...rest,
    claim: claim ?? null,
    outgoing: outgoing ?? null,
    incoming: incoming === undefined ? null : { ...incoming, missingBlocks: incoming.missingBlocks ?? null },
    replica: replica ?? null,
  };
}
