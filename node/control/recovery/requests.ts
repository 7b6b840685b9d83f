/**
 * RPC methods with which hosts ask each other who owns a VM, on a protocol of their own. The connection proves the
 * peer's identity, and a peer can report only its own state (its `Testimony`).
 */

import { z } from "zod";
import { CERTIFICATES_MAX } from "../../../protocol/custody.ts";
import { withLayers } from "../../../protocol/layers.ts";
import { NAME_LENGTH_MAX } from "../../../protocol/limits.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import type { Testimony } from "../../../protocol/recovery.ts";
import { CustodyRecord } from "../../../storage/metadata/records.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import type { Network } from "../../transport/network.ts";
import type { Links } from "../peers/links.ts";
import { DomainDescribed, IdText } from "../peers/request.ts";
import { type Asker, askerOf, type Handlers, NoAnswer, serveTable } from "../peers/request-table.ts";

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

const Line = z.string().max(4096);

const ROWS = {
  /** What the asked host's journal and hypervisor say about the VM. */
  custody: {
    params: { domain: IdText },
    answer: z.strictObject({ testimony: Testimonial, description: DomainDescribed.nullable() }),
  },
  /** Who owns each of these VMs according to the asked host's journal. */
  claims: {
    params: { domains: z.array(IdText).max(DOMAINS_AT_ONCE_MAX) },
    answer: z.array(Claim).max(DOMAINS_AT_ONCE_MAX),
  },
  /**
   * Tells the other host that it has to do the next step of a recovery. That host then runs `recover`, and asks this
   * host what it knows.
   */
  "your-turn": { params: { domain: IdText }, answer: z.strictObject({ did: z.array(Line).max(16) }) },
  /**
   * A user typed `recover` on this host, which has no copy of the VM. So this asks the other host, which says that it
   * has the VM, to recover it.
   */
  recover: {
    params: { domain: IdText },
    answer: z.strictObject({
      domain: IdText,
      name: z.string().max(NAME_LENGTH_MAX),
      found: z.array(Line).max(16),
      did: z.array(Line).max(16),
      decision: z.string().max(64),
      where: z.string().max(256),
      advice: z.exactOptional(Line),
      adoption: z.exactOptional(z.strictObject({ from: z.string().max(64), generation: Generation })),
    }),
  },
  /** The VM's signed ownership history, as far as the asked host has it. */
  chain: { params: { domain: IdText }, answer: z.array(CustodyRecord).max(CERTIFICATES_MAX) },
  /**
   * Sends certificates to which this host has just added its signature. Each records a VM's move between these two
   * hosts.
   */
  signed: { params: { certificates: z.array(CustodyRecord).max(16) }, answer: NoAnswer },
};
type Rows = typeof ROWS;
const TABLE = { protocol: RECOVERY_PROTOCOL, rows: ROWS };

export type Custody = { testimony: Testimony; description: DomainDescription | undefined };

export type RecoveryAnswers = Omit<Handlers<Rows>, "custody"> & { custody(domain: string): Promise<Custody> };

export function answerRecovery(network: Network, answers: RecoveryAnswers): Promise<void> {
  return serveTable(network, TABLE, {
    ...answers,
    custody: async ({ domain }) => {
      const { testimony, description } = await answers.custody(domain);
      return { testimony: nulled(testimony), description: description ? withoutSecrets(description) : null };
    },
  });
}

/** Any member may ask, so leave out the TPM's state, passwords and layers. No host runs the VM from this description. */
function withoutSecrets(domain: DomainDescription): DomainDescription {
  return { ...domain, config: withLayers(traitsOf(domain.hypervisor).withoutSecrets(domain.config), []) };
}

export class RecoveryAsker {
  readonly ask: Asker<Rows>;

  constructor(links: Links) {
    this.ask = askerOf(links, TABLE);
  }

  async custody(host: string, domain: string, signal: AbortSignal): Promise<Custody> {
    const { testimony, description } = await this.ask(host, "custody", { domain }, signal);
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
      const said = await this.ask(host, "claims", { domains: part }, signal);
      if (said.length !== part.length)
        throw new Error(`${host} answered for ${said.length} of ${part.length} VMs`);
      claims.push(...said.map((claim) => claim ?? undefined));
    }
    return claims;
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
