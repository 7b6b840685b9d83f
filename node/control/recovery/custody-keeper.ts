/**
 * Completes each VM's signed ownership history (chain of custody): the certificates, signed by both hosts, that record
 * each move of a VM. The source signs a certificate as part of the handover, so the VM never waits for it. Afterwards
 * the new owner fetches the chain, checks it, adds its own signatures and sends them back. A failed step is repeated at
 * the next check.
 */

import {
  type CustodyCrypto,
  isUnsignedBy,
  joined,
  merged,
  type SignedCertificate,
  verifyChain,
} from "../../../protocol/custody.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { sourceOfArrival } from "../../../storage/metadata/arrival-source.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { countersigned, custodyCrypto } from "../../transport/certificates.ts";
import type { HostSigner } from "../../transport/host-signer.ts";
import type { ControlDeps } from "../deps.ts";
import type { RecoveryAsker } from "./requests.ts";
import { SignatureChecks } from "./signature-checks.ts";

export type CustodyKeeperDeps = ControlDeps<"self" | "metadata" | "log"> & {
  asker: Pick<RecoveryAsker, "ask">;
  sign: HostSigner;
  /** Called when this host has learnt a VM's former owners. */
  onFetched?(domain: string): Promise<void>;
};

/** Another host's copy of a VM's signed ownership history. `crypto` knows which of its signatures are valid. */
export type ShownChain = { chain: readonly SignedCertificate[]; crypto: CustodyCrypto };

const ASK_TIMEOUT_MS = 5_000;
const CERTIFICATES_PER_MESSAGE_MAX = 16;

export class CustodyKeeper {
  readonly #deps: CustodyKeeperDeps;
  readonly #checks: SignatureChecks;
  /** By VM: the generation up to which its ownership history is complete and signed by this host. */
  readonly #settled = new Map<string, number>();

  constructor(deps: CustodyKeeperDeps) {
    this.#deps = deps;
    this.#checks = new SignatureChecks(deps.log);
  }

  chain(domain: string): Promise<SignedCertificate[]> {
    return this.#deps.metadata.custody.list(domain);
  }

  /**
   * Fetches another host's copy of the VM's signed ownership history. Does not decide whether the copy is valid.
   * Returns undefined if the host does not send it.
   */
  async shownBy(host: string, domain: string): Promise<ShownChain | undefined> {
    try {
      const chain = await this.#deps.asker.ask(
        host,
        "chain",
        { domain },
        AbortSignal.timeout(ASK_TIMEOUT_MS),
      );
      const known = await this.chain(domain);
      return { chain, crypto: await this.#checks.cryptoFor(chain, { peer: host, known }) };
    } catch (error) {
      this.#deps.log.debug("an ownership history was not told", {
        domain,
        source: host,
        reason: messageOf(error),
      });
      return undefined;
    }
  }

  /**
   * Stores the signatures that `peer` has added to certificates, which are signed records of a VM's moves. A
   * certificate counts only if it names `peer` as one of its two hosts.
   */
  async signed(peer: string, records: readonly SignedCertificate[]): Promise<void> {
    const { metadata } = this.#deps;
    for (const record of records) {
      const { domain, generation, from, to } = record.certificate;
      if (peer !== from && peer !== to) continue;
      const known = await metadata.custody.get(domain, generation);
      const whole = known === undefined ? undefined : joined(known, record, custodyCrypto);
      if (known === undefined || whole === undefined || whole === known) continue;
      const crypto = await this.#checks.cryptoFor([whole], { peer, known: [known] });
      if (verifyChain([whole], crypto).problems.length > 0) continue;
      await metadata.custody.put([whole], { sync: true });
    }
  }

  /**
   * Makes sure that this host has the certificates of all moves of the VM, and has signed those that name it. Returns
   * false if a part of this has to be tried again.
   */
  async complete(domain: string): Promise<boolean> {
    const { metadata, self } = this.#deps;
    const generation = await this.#generationOf(domain);
    if (generation === undefined || this.#settled.get(domain) === generation) return true;
    if (!(await this.reach(domain))) return false;
    const chain = await this.chain(domain);
    const mine = chain.filter((known) => isUnsignedBy(known, self));
    const signed = mine.map((certificate) => countersigned(certificate, this.#deps));
    await metadata.custody.put(signed, { sync: true });
    const last = chain.at(-1);
    const news = last === undefined || mine.includes(last) ? signed : [...signed, last];
    const isTold = await this.#tell(news);
    if (!isTold || chain.at(-1)?.certificate.generation !== generation) return false;
    this.#settled.set(domain, generation);
    return true;
  }

  /**
   * Like `complete` for many VMs, with few messages. Leaves out VMs that need `complete`, because certificates or
   * signatures are missing here.
   */
  async completeAll(domains: readonly string[]): Promise<ReadonlyMap<string, boolean>> {
    const { metadata, self } = this.#deps;
    const done = new Map<string, boolean>();
    const records = new Map((await metadata.domains.list()).map((record) => [record.id, record]));
    const unsettled = domains.flatMap((id) => {
      const generation = this.#movedGeneration(records.get(id));
      if (generation !== undefined && this.#settled.get(id) !== generation) return [{ id, generation }];
      done.set(id, true);
      return [];
    });
    if (unsettled.length === 0) return done;
    const chains = Map.groupBy(await metadata.custody.list(), ({ certificate }) => certificate.domain);
    const news = unsettled.flatMap(({ id, generation }) => {
      const chain = chains.get(id) ?? [];
      const last = chain.at(-1);
      if (last?.certificate.generation !== generation) return [];
      return chain.some((known) => isUnsignedBy(known, self)) ? [] : [last];
    });
    await Promise.all(
      [...Map.groupBy(news, (record) => this.#otherHostOf(record))].map(async ([peer, records]) => {
        let isTold = true;
        for (let from = 0; from < records.length; from += CERTIFICATES_PER_MESSAGE_MAX) {
          const part = records.slice(from, from + CERTIFICATES_PER_MESSAGE_MAX);
          // Once the peer has failed to answer, skip its remaining certificates instead of waiting for it again.
          isTold &&= peer === undefined || (await this.#send(peer, part));
          for (const { certificate } of part) {
            done.set(certificate.domain, isTold);
            if (isTold) this.#settled.set(certificate.domain, certificate.generation);
          }
        }
      }),
    );
    return done;
  }

  /**
   * Returns whether this host has the certificates of all moves of the VM. If some are missing, first asks the host
   * that the VM came from. Also called before the VM moves on, because the next certificate refers to the one before
   * it.
   */
  async reach(domain: string): Promise<boolean> {
    const generation = await this.#generationOf(domain);
    if (generation === undefined) return true;
    const chain = await this.chain(domain);
    if (chain.at(-1)?.certificate.generation === generation) return true;
    const { metadata, self } = this.#deps;
    const source = await sourceOfArrival(metadata, { self, domain, generation });
    return source !== undefined && (await this.#fetch(domain, source, chain));
  }

  /**
   * Returns the VM's generation, a number that grows with each move. Returns undefined unless the VM was handed over to
   * this host or adopted here.
   */
  async #generationOf(domain: string): Promise<number | undefined> {
    return this.#movedGeneration(await this.#deps.metadata.domains.get(domain));
  }

  #movedGeneration(record: DomainRecord | undefined): number | undefined {
    if (record === undefined || record.owner !== this.#deps.self || record.generation === 1) return undefined;
    return record.generation;
  }

  /**
   * Fetches the certificates of the VM's moves from `source`, the host that the VM came from. Stores them if they form
   * a valid chain together with the `known` ones.
   */
  async #fetch(domain: string, source: string, known: readonly SignedCertificate[]): Promise<boolean> {
    const { metadata, log } = this.#deps;
    const theirs = await this.shownBy(source, domain);
    if (theirs === undefined) return false;
    const { chain, problems } = merged(known, theirs.chain, { domain, crypto: theirs.crypto });
    if (problems.length > 0) {
      log.error("a VM's ownership history is invalid", { domain, source, problems: problems.slice(0, 8) });
      return false;
    }
    const old = new Set(known);
    await metadata.custody.put(
      chain.filter((certificate) => !old.has(certificate)),
      { sync: true },
    );
    await this.#deps.onFetched?.(domain);
    return true;
  }

  /**
   * Sends certificates that this host has signed. Each certificate records a move between two hosts, and goes to the
   * other one of them. `news` always includes the newest certificate, because an earlier message may have been lost.
   * Returns false if a host did not answer.
   */
  async #tell(news: readonly SignedCertificate[]): Promise<boolean> {
    const peers = Map.groupBy(news.slice(-CERTIFICATES_PER_MESSAGE_MAX), (record) =>
      this.#otherHostOf(record),
    );
    for (const [peer, records] of peers) {
      if (peer !== undefined && !(await this.#send(peer, records))) return false;
    }
    return true;
  }

  /** Returns the other host that signs the certificate; undefined if only this one does. */
  #otherHostOf({ certificate: { from, to, kind } }: SignedCertificate): string | undefined {
    const { self } = this.#deps;
    const peer = from === self ? to : from;
    return peer === self || kind === "adopted" ? undefined : peer;
  }

  async #send(peer: string, records: readonly SignedCertificate[]): Promise<boolean> {
    const { asker, log } = this.#deps;
    try {
      await asker.ask(peer, "signed", { certificates: records }, AbortSignal.timeout(ASK_TIMEOUT_MS));
      return true;
    } catch (error) {
      log.debug("a countersignature was not heard", { peer, reason: messageOf(error) });
      return false;
    }
  }
}
