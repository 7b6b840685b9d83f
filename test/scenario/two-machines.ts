/**
 * The real state machines of a source (A) and a destination (B), with the smallest surroundings that they need: a journal, a
 * disk of 16 blocks and a guest on each side, and a link. Nothing happens by chance, and every step has a line of text.
 */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import * as destination from "../../protocol/destination.ts";
import { GenerationLog } from "../../protocol/generation-log.ts";
import { DIGEST_SIZE_BYTES } from "../../protocol/limits.ts";
import type { DestinationMessage, HashLevel, SourceMessage } from "../../protocol/messages.ts";
import * as source from "../../protocol/source.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import { BLOCK_COUNT, blocks, SourceStory } from "../protocol/source-story.ts";

export type HostName = "A" | "B";
/** `line` is empty for a step that would tell a reader nothing. */
export type Step = { line: string; run(): void };
type Guest = "none" | "running" | "frozen" | "arriving";

const log = GenerationLog.of([BLOCK_COUNT], []);
const CONTEXT = new SourceStory({ generation: 1, log, replicas: [], inFlightBlocksMax: 16 }).context;
const COUNTS = { pushed: 0, pulled: 0, superseded: 0, late: 0 };
const MEMORY_BYTES = 100;

class Host<State extends { phase: string }, Event, Record extends { phase: string }> {
  /** Undefined while the daemon is dead. */
  state: State | undefined;
  record: Record | undefined;
  guest: Guest = "none";
  /** For each block, the number of the write that it has. */
  readonly disk = new Uint8Array(BLOCK_COUNT);
  steps: Step[] = [];
  events: Event[] = [];

  get status(): string {
    return `${this.state?.phase ?? "dead"}; journal: ${this.record?.phase ?? "empty"}; guest: ${this.guest}`;
  }
}

export class TwoMachines {
  readonly a = new Host<source.SourceState, source.SourceEvent, source.SourceRecord>();
  readonly b = new Host<
    destination.DestinationState,
    destination.DestinationEvent,
    destination.DestinationRecord
  >();
  /** The disk as the guest must see it. */
  readonly #truth = new Uint8Array(BLOCK_COUNT);
  #link: Step[] | undefined;
  #writes = 0;
  #session = 1;
  #written = blocks();
  #dirty = blocks();
  #missing = blocks();
  #wanted = blocks();
  #hasCopy = false;
  #memoryAttempt = 0;

  constructor() {
    this.a.guest = "running";
    this.write([0, 1, 2, 3]);
    this.b.state = destination.initial;
    this.#tookA(source.start(CONTEXT));
  }

  /** Returns the step that comes next, without running it: a host's own work comes before the link's. */
  next(): Step | undefined {
    const { a, b } = this;
    const first = <T>(list: T[], line: string, run: (item: T) => void): Step => ({
      line,
      run: () => {
        run(list.shift()!);
        if (a.guest === "running" && b.guest === "running") throw new Error("the domain runs twice");
      },
    });
    for (const steps of [a.steps, b.steps])
      if (steps.length > 0) return first(steps, steps[0]!.line, (step) => step.run());
    if (a.events.length > 0) return first(a.events, "", (event) => this.#toA(event));
    if (b.events.length > 0) return first(b.events, "", (event) => this.#toB(event));
    const link = this.#link ?? [];
    return link.length > 0 ? first(link, link[0]!.line, (step) => step.run()) : undefined;
  }

  connect(): void {
    if (this.#link !== undefined || !this.a.state || !this.b.state) throw new Error("cannot connect");
    this.#link = [];
    this.a.events.push({ type: "connected" });
  }

  /** Messages on their way are lost. */
  cut(): void {
    if (this.#link === undefined) return;
    this.#link = undefined;
    for (const host of [this.a, this.b]) if (host.state) host.events.push({ type: "peer-lost" });
  }

  /** The daemon dies; its journal, its disk and its guest stay. */
  kill(name: HostName): void {
    Object.assign(name === "A" ? this.a : this.b, { state: undefined, steps: [], events: [] });
    this.cut();
  }

  restart(name: HostName): void {
    if (name === "A") this.#tookA(source.restore(this.a.record!));
    else {
      this.#session += 1;
      this.#tookB(this.b.record ? destination.restore(this.b.record) : [destination.initial, []]);
    }
  }

  cancel(): void {
    this.a.events.push({ type: "cancel", reason: "the operator" });
  }

  write(indexes: readonly number[]): void {
    const host = [this.a, this.b].find(({ guest }) => guest === "running");
    if (host === undefined) throw new Error("no guest runs");
    this.#writes += 1;
    for (const index of indexes) {
      host.disk[index] = this.#truth[index] = this.#writes;
      if (host === this.a) for (const bitmap of [this.#written, this.#dirty]) bitmap.add(index);
    }
    if (host === this.b) this.#arrived(indexes);
  }

  /** The guest at B reads a block that is missing. */
  read(index: number): void {
    if (!this.#missing.has(index)) throw new Error(`block ${index} is not missing`);
    this.#wanted.add(index);
    this.b.events.push({ type: "need-blocks", vbd: 0, runs: [{ start: index, count: 1 }] });
  }

  status(): string[] {
    const isAtB = this.b.guest === "running";
    const { disk } = isAtB ? this.b : this.a;
    const wrong = [...disk.keys()].filter((index) => disk[index] !== this.#truth[index]);
    if (wrong.some((index) => !isAtB || !this.#missing.has(index))) throw new Error("a write is lost");
    const lacks = wrong.length === 0 ? "has every write" : `lacks blocks ${wrong.join(" ")}`;
    return [`A: ${this.a.status}`, `B: ${this.b.status}`, `${isAtB ? "B" : "A"}'s disk ${lacks}`];
  }

  #toA(event: source.SourceEvent): void {
    this.#tookA(source.step(this.a.state!, event, CONTEXT));
  }

  #toB(event: destination.DestinationEvent): void {
    this.#tookB(destination.step(this.b.state!, event, { source: "A", session: `s${this.#session}` }));
  }

  #tookA([state, effects]: source.SourceStep): void {
    if (state.phase !== this.a.state?.phase) this.a.steps.push(shown(`A is ${state.phase}`));
    this.a.state = state;
    this.a.steps.push(...effects.map((effect) => this.#effectAtA(effect)));
  }

  #tookB([state, effects]: destination.DestinationStep): void {
    if (state.phase !== this.b.state?.phase) this.b.steps.push(shown(`B is ${state.phase}`));
    this.b.state = state;
    this.b.steps.push(...effects.map((effect) => this.#effectAtB(effect)));
  }

  #sendToB(message: SourceMessage): void {
    this.#link?.push(shown(`A → B ${textOf(message)}`, () => this.#toB({ type: "received", message })));
  }

  #sendToA(message: DestinationMessage): void {
    this.#link?.push(shown(`B → A ${textOf(message)}`, () => this.#toA({ type: "received", message })));
  }

  #effectAtA(effect: source.SourceEffect): Step {
    const { a } = this;
    const answer = (event: source.SourceEvent): void => void a.events.push(event);
    const guestIs = (guest: Guest): void => void (a.guest = guest);
    const takeDirty = (): BlockBitmap[] => [this.#dirty, (this.#dirty = blocks())].slice(0, 1);
    switch (effect.type) {
      case "send":
        return silent(() => this.#sendToB(effect.message));
      case "send-blocks": {
        const { ticket, purpose, vbd, runs } = effect;
        const indexes = indexesOf(runs);
        const data = new Uint8Array(indexes.length * BLOCK_SIZE_BYTES);
        return silent(() => {
          for (const [at, index] of indexes.entries()) data[at * BLOCK_SIZE_BYTES] = a.disk[index]!;
          this.#sendToB({ type: "blocks", ticket, purpose, vbd, runs, zeroes: [], data });
        });
      }
      case "start-tracking":
        return silent(() => {
          takeDirty();
          answer({
            type: "tracking",
            attempt: effect.attempt,
            atMs: 0,
            vbds: [{ written: this.#written.clone() }],
          });
        });
      case "scan-allocated":
        return silent(() => answer({ ...effect, type: "allocated", blocks: this.#written.clone() }));
      case "compare-digests":
        return silent(() => {
          const ours = digestsOf(a.disk, effect);
          const differing = Array.from({ length: effect.count }, (_, at) => at).filter((at) =>
            ours.some((byte, place) => place >> 4 === at && byte !== effect.digests[place]),
          );
          answer({ ...effect, type: "compared", differing: differing.map((at) => effect.start + at) });
        });
      case "collect-dirty":
        return silent(() =>
          answer({ ...effect, type: "dirty", atMs: 10, carriedBlocks: 0, blocks: takeDirty() }),
        );
      case "begin-memory":
      case "resume-memory":
        return shown("A copies the memory", () => {
          this.#memoryAttempt = effect.attempt;
          answer({ type: "memory-pass", attempt: effect.attempt, converged: true });
        });
      case "freeze-domain":
        return shown("A freezes the guest", () => {
          guestIs("frozen");
          answer({ type: "domain-frozen", attempt: effect.attempt });
          answer({ type: "memory-ended", attempt: effect.attempt, memoryBytes: MEMORY_BYTES });
        });
      case "fence":
        return shown("A fences its disk", () =>
          answer({ ...effect, type: "fenced", dirty: takeDirty(), written: [this.#written.clone()] }),
        );
      case "thaw-domain":
        return shown("A lets the guest run", () => {
          guestIs("running");
          answer({ type: "memory-pass", attempt: this.#memoryAttempt, converged: false });
        });
      case "unfreeze-domain":
        return shown("A lets the guest run", () => guestIs("running"));
      case "destroy-remains":
        return shown("A ends its frozen guest", () => guestIs("none"));
      case "keep-replica":
        return shown(`A keeps its disk as the replica of generation ${effect.generation}`);
      case "persist":
        return shown(`A writes ${effect.record.phase}`, () => void (a.record = effect.record));
      case "forget":
        return shown("A forgets the migration", () => void (a.record = undefined));
      case "drop-link":
        return shown("A drops the link", () => this.cut());
      default:
        return silent(() => undefined);
    }
  }

  #effectAtB(effect: destination.DestinationEffect): Step {
    const { b } = this;
    const answer = (event: destination.DestinationEvent): void => void b.events.push(event);
    switch (effect.type) {
      case "send":
        return silent(() => this.#sendToA(effect.message));
      case "examine":
        return silent(() =>
          answer({
            type: "examined",
            copies: [this.#hasCopy ? { kind: "unknown", reason: "cut short" } : { kind: "none" }],
          }),
        );
      case "open-copies":
        return shown("B opens its copy", () => void (this.#hasCopy = true));
      case "close-copies":
        return shown("B closes its copy");
      case "digest":
        return silent(() => answer({ ...effect, type: "digests", digests: digestsOf(b.disk, effect) }));
      case "store-blocks":
        return silent(() => this.#store(effect.message));
      case "begin-memory":
        return shown("B starts a guest that waits for the memory", () => {
          b.guest = "arriving";
          answer({ type: "memory-ready", attempt: effect.attempt });
        });
      case "discard-memory":
        return shown("B discards the memory", () => void (b.guest = "none"));
      case "load":
        return silent(() => {
          b.guest = "frozen";
          answer({ type: "loaded", attempt: effect.attempt });
        });
      case "make-durable":
        return silent(() => {
          this.#missing = effect.missing[0]!.clone();
          answer({ type: "durable", attempt: effect.attempt });
        });
      case "resume-domain":
        return shown("B lets the guest run", () => {
          b.guest = "running";
          answer({ type: "domain-resumed" });
          if (this.#missing.population === 0) answer({ type: "nothing-missing" });
        });
      case "report-missing":
        return silent(() => {
          answer({ type: "missing", blocks: [this.#missing.clone()] });
          for (const start of this.#wanted)
            answer({ type: "need-blocks", vbd: 0, runs: [{ start, count: 1 }] });
        });
      case "flush":
        return silent(() => answer({ type: "flushed", counts: COUNTS }));
      case "persist":
        return shown(`B writes ${effect.record.phase}`, () => void (b.record = effect.record));
      case "forget":
        return shown("B forgets the migration", () => void (b.record = undefined));
      case "drop-link":
        return shown("B drops the link", () => this.cut());
    }
  }

  /** After the handover a block is written only if it is still missing. */
  #store({ ticket, purpose, runs, data }: Extract<SourceMessage, { type: "blocks" }>): void {
    const indexes = indexesOf(runs);
    for (const [at, index] of indexes.entries())
      if (purpose === "precopy" || this.#missing.has(index))
        this.b.disk[index] = data[at * BLOCK_SIZE_BYTES]!;
    this.b.events.push({ type: "blocks-stored", ticket });
    if (purpose !== "precopy") this.#arrived(indexes);
  }

  #arrived(indexes: readonly number[]): void {
    const before = this.#missing.population;
    for (const index of indexes) for (const bitmap of [this.#missing, this.#wanted]) bitmap.delete(index);
    if (before > 0 && this.#missing.population === 0) this.b.events.push({ type: "nothing-missing" });
  }
}

function shown(line: string, run: () => void = () => undefined): Step {
  return { line, run };
}

function silent(run: () => void): Step {
  return { line: "", run };
}

function indexesOf(runs: readonly BlockRun[]): number[] {
  return runs.flatMap(({ start, count }) => Array.from({ length: count }, (_, at) => start + at));
}

/** The disk is one region, and so small that its contents can stand for their digest. */
function digestsOf(disk: Uint8Array, asked: { level: HashLevel; start: number; count: number }): Uint8Array {
  if (asked.level === "region") return disk.slice(0, DIGEST_SIZE_BYTES);
  const digests = new Uint8Array(asked.count * DIGEST_SIZE_BYTES);
  for (let at = 0; at < asked.count; at++) digests[at * DIGEST_SIZE_BYTES] = disk[asked.start + at]!;
  return digests;
}

function textOf(message: SourceMessage | DestinationMessage): string {
  switch (message.type) {
    case "blocks":
      return `blocks ${indexesOf(message.runs).join(" ")} (${message.purpose})`;
    case "pull":
      return `pull ${indexesOf(message.runs).join(" ")}`;
    case "accept":
      return `accept, session ${message.session}, copy ${message.copies[0]!.kind}`;
    case "ladder":
      return `ladder ${message.choices[0]!.rung}`;
    case "prepare":
    case "resumed":
      return `${message.type}, missing ${[...message.missing[0]!].join(" ") || "nothing"}`;
    default:
      return message.type;
  }
}
