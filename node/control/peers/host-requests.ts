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
import { Answer, answerOf, answerOn, askHost, DomainDescribed, IdText } from "./request.ts";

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

const DialBack = z.strictObject({
  ask: z.literal("dial-back"),
  /** `from` is the host that is asked to dial, `to` the one that it dials. */
  from: IdText,
  to: IdText,
  /**
   * If this is set, `from` opens a connection for disk and memory data, and presents the nonce (a random text) there.
   * Otherwise it opens a control connection.
   */
  data: z.exactOptional(z.strictObject({ nonce: z.string().length(NONCE_LENGTH) })),
});
export type DialBack = z.infer<typeof DialBack>;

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

const Single = z.discriminatedUnion("ask", [
  z.strictObject({ ask: z.literal("facts") }),
  z.strictObject({ ask: z.literal("hears") }),
  /**
   * Asks how long migrations from the asked host to this one took, and how much they sent. A forecast of a migration
   * back to that host uses this.
   */
  z.strictObject({ ask: z.literal("moves") }),
  z.strictObject({
    ask: z.literal("probe"),
    domain: DomainDescribed,
    generation: z.int().min(0),
    bytesNeeded: z.int().min(0),
  }),
  /** Asks what the other host lacks to run a VM that runs on this one. */
  z.strictObject({
    ask: z.literal("differences"),
    domain: DomainDescribed,
    needs: z.string().max(NEEDS_LENGTH_MAX),
  }),
  /** Asks which machine types the other host's QEMU supports. */
  z.strictObject({ ask: z.literal("machines") }),
  /** Asks which processor the guests of this hypervisor get on the other host. */
  z.strictObject({ ask: z.literal("cpu"), hypervisor: z.string().max(NAME_LENGTH_MAX) }),
  /** Asks which recovery points of the VM the other host's replica can be started from. */
  z.strictObject({ ask: z.literal("points"), domain: IdText }),
  DialBack,
]);
type Single = z.infer<typeof Single>;

export const BATCH_MAX = 512;
const BATCH_ANSWERS_BYTES_MAX = 900 << 10;
const ANSWERED_AT_ONCE = 8;

/** A batch has the requests of a plan for many VMs. Each is checked and answered as if it had come alone. */
const Question = z.discriminatedUnion("ask", [
  ...Single.options,
  z.strictObject({ ask: z.literal("batch"), questions: z.array(z.unknown()).max(BATCH_MAX) }),
]);
export type Question = z.infer<typeof Question>;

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

const Differences = z.array(z.strictObject({ text: z.string().max(1024), isFatal: z.boolean() })).max(64);

/** Names of the machine types that a QEMU supports. A QEMU has fewer than a hundred. */
const Machines = z.array(z.string().max(64)).max(256);

const CpuAnswer = z.object({
  offer: z
    .string()
    .max(2 * NEEDS_LENGTH_MAX)
    .optional(),
});

export type HostAnswers = {
  facts(): Promise<HostFacts>;
  hears(): readonly Heard[];
  /** Returns the latest migrations from this host to `peer`, the newest first. */
  moves(peer: string): Promise<readonly ToldMove[]>;
  probe(peer: string, guest: Candidate): Promise<Probe>;
  differences(needy: Needy): Promise<readonly HostDifference[]>;
  machines(): Promise<readonly string[]>;
  cpuOffer(hypervisor: string): Promise<string | undefined>;
  points(domain: string): Promise<HeldPoints>;
  dialBack(peer: string, request: DialBack): Promise<void>;
};

/** Answers other hosts' requests. An invalid request gets an error as its answer. */
export function serveRequests(network: Network, answers: HostAnswers): Promise<void> {
  const slots = new Semaphore(ANSWERED_AT_ONCE);
  return answerOn(network, { protocol: HOSTS_PROTOCOL, question: Question }, async (peer, question) => {
    if (question.ask !== "batch") return answerTo(answers, peer, question);
    const all = question.questions.map((each) =>
      slots.run(() => answerOf(() => answerTo(answers, peer, Single.parse(each)))),
    );
    let bytes = 0;
    return (await Promise.all(all)).filter((answer) => {
      bytes += Buffer.byteLength(JSON.stringify(answer));
      return bytes <= BATCH_ANSWERS_BYTES_MAX;
    });
  });
}

async function answerTo(answers: HostAnswers, peer: string, question: Single): Promise<unknown> {
  switch (question.ask) {
    case "facts":
      return answers.facts();
    case "hears":
      return answers.hears().slice(0, HEARD_MAX);
    case "moves":
      return (await answers.moves(peer)).slice(0, MOVES_MAX);
    case "probe":
      return answers.probe(peer, question);
    case "differences":
      return answers.differences(question);
    case "machines":
      return answers.machines();
    case "cpu":
      return answers.cpuOffer(question.hypervisor).then((offer) => ({ offer }));
    case "points":
      return answers.points(question.domain);
    case "dial-back":
      return answers.dialBack(peer, question);
  }
}

/** Sends requests to one peer, over the control connection that gossip uses, too. */
export class HostAsker {
  readonly host: string;
  readonly #links: Links;

  constructor(links: Links, host: string) {
    this.#links = links;
    this.host = host;
  }

  async facts(signal: AbortSignal): Promise<HostFacts> {
    const told = HostFacts.parse(await this.request({ ask: "facts" }, signal));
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

  /** Returns the peer's view of its link to each member. */
  async hears(signal: AbortSignal): Promise<readonly Heard[]> {
    return z
      .array(Heard)
      .max(HEARD_MAX)
      .parse(await this.request({ ask: "hears" }, signal));
  }

  /** Returns the peer's latest migrations to this host. */
  async moves(signal: AbortSignal): Promise<readonly ToldMove[]> {
    return z
      .array(ToldMove)
      .max(MOVES_MAX)
      .parse(await this.request({ ask: "moves" }, signal));
  }

  async probe({ domain, ...facts }: Candidate, signal: AbortSignal): Promise<Probe> {
    const answer = ProbeAnswer.parse(
      await this.request({ ask: "probe", domain: forAnyMember(domain), ...facts }, signal),
    );
    if (!("copies" in answer) || answer.layers === undefined) return answer;
    const hashes = new Map(layersOf(domain).map(({ sha256 }) => [maskedHash(sha256), sha256]));
    return { ...answer, layers: answer.layers.flatMap((masked) => hashes.get(masked) ?? []) };
  }

  /** Returns what the peer lacks to run the VM. */
  async differences({ domain, needs }: Needy, signal: AbortSignal): Promise<readonly HostDifference[]> {
    return Differences.parse(
      await this.request({ ask: "differences", domain: forAnyMember(domain), needs }, signal),
    );
  }

  /** Returns the machine types that the peer's QEMU supports; none if it has no QEMU. */
  async machines(signal: AbortSignal): Promise<readonly string[]> {
    return Machines.parse(await this.request({ ask: "machines" }, signal));
  }

  /** Undefined if the peer lacks the hypervisor. */
  async cpuOffer(hypervisor: string, signal: AbortSignal): Promise<string | undefined> {
    return CpuAnswer.parse(await this.request({ ask: "cpu", hypervisor }, signal)).offer;
  }

  /** Returns the peer's recovery points of the VM. */
  async points(domain: string, signal: AbortSignal): Promise<HeldPoints> {
    return HeldPoints.parse(await this.request({ ask: "points", domain }, signal));
  }

  /** Asks the peer to dial another host, or to forward that request. Resolves when the dial has succeeded. */
  async dialBack(request: DialBack, signal: AbortSignal): Promise<void> {
    await this.request(request, signal);
  }

  protected request(question: Question, signal: AbortSignal): Promise<unknown> {
    return askHost(this.#links, { host: this.host, protocol: HOSTS_PROTOCOL }, question, signal);
  }
}

/** Hides the VM's layer hashes, because a migration plan also queries hosts that may never get the VM. */
function forAnyMember(domain: Candidate["domain"]): z.infer<typeof DomainDescribed> {
  return { ...withHashes(domain, maskedHash), vbds: domain.vbds.map((vbd) => ({ ...vbd })) };
}
