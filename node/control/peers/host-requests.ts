/**
 * RPC methods that hosts call on each other before a migration, for example to ask whether a VM would fit, and at which
 * address the other host accepts disk data. The answers are advice only; none gives a host the right to run a VM.
 */

import { z } from "zod";
import { LAYERS_MAX, layersOf, maskedHash, withHashes } from "../../../protocol/layers.ts";
import { HOSTS_PROTOCOL, NAME_LENGTH_MAX, PROTOCOL_VERSION, VBDS_MAX } from "../../../protocol/limits.ts";
import { hostNameOrId } from "../../../protocol/names.ts";
import { ToldMove } from "../../../storage/metadata/forecast-repository.ts";
import { Semaphore } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Candidate, HostDifference, Needy, Probe } from "../../ipc/data-side.ts";
import { HeldPoints } from "../../ipc/held-points.ts";
import { NONCE_LENGTH } from "../../transport/dial-back.ts";
import type { Network } from "../../transport/network.ts";
import type { Links } from "./links.ts";
import { Answer, answerOf, askHost, DomainDescribed, IdText } from "./request.ts";
import {
  type Answered,
  type Ask,
  askWith,
  dispatch,
  type Handlers,
  NoAnswer,
  type Params,
  type Question,
  questionOf,
  serveTable,
} from "./request-table.ts";

const HostFacts = z.strictObject({
  host: IdText,
  hostName: z.string().min(1).max(NAME_LENGTH_MAX),
  version: z.string().max(64),
  protocolVersion: z.int().min(0),
  dataAddresses: z.array(z.string().max(512)).max(16),
  domains: z.int().min(0),
  freeBytes: z.number().min(0),
});
export type HostFacts = z.infer<typeof HostFacts>;

const HEARD_MAX = 1000;
const NEEDS_LENGTH_MAX = 16 << 10;

/** The asked host's view of its link to one other member. */
const Heard = z.strictObject({
  host: IdText,
  status: z.enum(["alive", "suspect", "dead", "left"]),
  roundTripMs: z.exactOptional(z.number().min(0)),
  /**
   * Seconds since the asked host received a message from this member itself. Absent if it knows the member only
   * through other hosts.
   */
  heardSecondsAgo: z.exactOptional(z.number().min(0)),
});
export type Heard = z.infer<typeof Heard>;

/** How many of the newest migrations are sent. They are enough to forecast how long a migration back would take. */
const MOVES_MAX = 8;

export const BATCH_MAX = 512;
const BATCH_ANSWERS_BYTES_MAX = 900 << 10;
const ANSWERED_AT_ONCE = 8;

export const BatchAnswers = z.array(Answer).max(BATCH_MAX);
export type BatchAnswers = z.infer<typeof BatchAnswers>;

const ProbeAnswer = z.union([
  z.strictObject({ refusal: z.string().max(4096) }),
  z.strictObject({
    copies: z
      .array(
        z.discriminatedUnion("kind", [
          z.strictObject({ kind: z.literal("replica"), generation: z.int().min(0) }),
          z.strictObject({ kind: z.literal("unknown"), reason: z.string().max(4096) }),
          z.strictObject({ kind: z.literal("none") }),
        ]),
      )
      .max(VBDS_MAX),
    layers: z.array(z.string().max(64)).max(LAYERS_MAX).exactOptional(),
    room: z
      .array(z.object({ pool: z.string().max(256), bytes: z.number().min(0), spareBytes: z.number() }))
      .max(8)
      .exactOptional(),
  }),
]);

const ROWS = {
  facts: { params: {}, answer: HostFacts },
  hears: { params: {}, answer: z.array(Heard).max(HEARD_MAX) },
  /**
   * The latest migrations from the asked host to this one, the newest first. A forecast of a migration back to that
   * host uses them.
   */
  moves: { params: {}, answer: z.array(ToldMove).max(MOVES_MAX) },
  probe: {
    params: { domain: DomainDescribed, generation: z.int().min(0), bytesNeeded: z.int().min(0) },
    answer: ProbeAnswer,
  },
  /** What the asked host lacks to run a VM that runs on this one. */
  differences: {
    params: { domain: DomainDescribed, needs: z.string().max(NEEDS_LENGTH_MAX) },
    answer: z.array(z.strictObject({ text: z.string().max(1024), isFatal: z.boolean() })).max(64),
  },
  /** The machine types that the asked host's QEMU supports: fewer than a hundred, and none without a QEMU. */
  machines: { params: {}, answer: z.array(z.string().max(64)).max(256) },
  /** The processor that this hypervisor's guests get on the asked host. No offer if it lacks the hypervisor. */
  cpu: {
    params: { hypervisor: z.string().max(NAME_LENGTH_MAX) },
    answer: z.object({
      offer: z
        .string()
        .max(2 * NEEDS_LENGTH_MAX)
        .optional(),
    }),
  },
  /** The recovery points of the VM from which the asked host's replica can be started. */
  points: { params: { domain: IdText }, answer: HeldPoints },
  /** Asks a host to dial another, or to forward that request. Answered when the dial has succeeded. */
  "dial-back": {
    params: {
      /** `from` is the host that is asked to dial, `to` the one that it dials. */
      from: IdText,
      to: IdText,
      /**
       * If this is set, `from` opens a connection for disk and memory data, and presents the nonce (a random text)
       * there. Otherwise it opens a control connection.
       */
      data: z.exactOptional(z.strictObject({ nonce: z.string().length(NONCE_LENGTH) })),
    },
    answer: NoAnswer,
  },
};
type Rows = typeof ROWS;

export type HostAnswers = Handlers<Rows>;
export type DialBack = Params<Rows, "dial-back">;

/** A batch has the requests of a plan for many VMs. Each is checked and answered as if it had come alone. */
const BATCH = { params: { questions: z.array(z.unknown()).max(BATCH_MAX) }, answer: BatchAnswers };

/** Answers other hosts' requests. An invalid request gets an error as its answer. */
export function serveRequests(network: Network, answers: HostAnswers): Promise<void> {
  const slots = new Semaphore(ANSWERED_AT_ONCE);
  const single = questionOf(ROWS);
  const handlers: HostAnswers = {
    ...answers,
    hears: async (params, peer) => (await answers.hears(params, peer)).slice(0, HEARD_MAX),
    moves: async (params, peer) => (await answers.moves(params, peer)).slice(0, MOVES_MAX),
  };
  const table = { protocol: HOSTS_PROTOCOL, rows: { ...ROWS, batch: BATCH } };
  return serveTable(network, table, {
    ...handlers,
    batch: async ({ questions }, peer) => {
      const all = questions.map((each) =>
        slots.run(() => answerOf(() => dispatch<Rows>(handlers, peer, single.parse(each)))),
      );
      let bytes = 0;
      return (await Promise.all(all)).filter((answer) => {
        bytes += Buffer.byteLength(JSON.stringify(answer));
        return bytes <= BATCH_ANSWERS_BYTES_MAX;
      });
    },
  });
}

/** The other requests have methods of their own, which check the answer or mask secrets. */
type PlainAsk = Exclude<Ask<Rows>, "facts" | "probe" | "differences">;

/** Sends requests to one peer, over the control connection that gossip uses, too. */
export class HostAsker {
  readonly host: string;
  readonly #links: Links;

  constructor(links: Links, host: string) {
    this.#links = links;
    this.host = host;
  }

  ask<A extends PlainAsk>(ask: A, params: Params<Rows, A>, signal: AbortSignal): Promise<Answered<Rows, A>> {
    return this.#ask(ask, params, signal);
  }

  async facts(signal: AbortSignal): Promise<HostFacts> {
    const told = await this.#ask("facts", {}, signal);
    if (told.host !== this.host)
      throw new Error(`the host ${this.host} answered with a different id, ${told.host}`);
    const facts = { ...told, hostName: hostNameOrId(told.host, told.hostName) };
    if (facts.protocolVersion !== PROTOCOL_VERSION) {
      throw new NodeError("PEER_VERSION", {
        host: facts.hostName,
        ours: PROTOCOL_VERSION,
        theirs: facts.protocolVersion,
      });
    }
    return facts;
  }

  async probe({ domain, ...facts }: Candidate, signal: AbortSignal): Promise<Probe> {
    const answer = await this.#ask("probe", { domain: forAnyMember(domain), ...facts }, signal);
    if (!("copies" in answer) || answer.layers === undefined) return answer;
    const hashes = new Map(layersOf(domain).map(({ sha256 }) => [maskedHash(sha256), sha256]));
    return { ...answer, layers: answer.layers.flatMap((masked) => hashes.get(masked) ?? []) };
  }

  /** Returns what the peer lacks to run the VM. */
  differences({ domain, needs }: Needy, signal: AbortSignal): Promise<readonly HostDifference[]> {
    return this.#ask("differences", { domain: forAnyMember(domain), needs }, signal);
  }

  #ask<A extends Ask<Rows>>(
    ask: A,
    params: Params<Rows, A>,
    signal: AbortSignal,
  ): Promise<Answered<Rows, A>> {
    return askWith((question) => this.request(question, signal), { rows: ROWS, ask, params });
  }

  protected request(question: Question, signal: AbortSignal): Promise<unknown> {
    return askHost(this.#links, { host: this.host, protocol: HOSTS_PROTOCOL }, question, signal);
  }
}

/** Hides the VM's layer hashes, because a migration plan also queries hosts that may never get the VM. */
function forAnyMember(domain: Candidate["domain"]): z.infer<typeof DomainDescribed> {
  return { ...withHashes(domain, maskedHash), vbds: domain.vbds.map((vbd) => ({ ...vbd })) };
}
