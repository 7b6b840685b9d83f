/** Tests OWNERSHIP.md §15: `recover` has one answer for every combination of what two hosts report. */

import { describe, expect, it } from "vitest";
import {
  adoptionOf,
  type Decision,
  decide,
  generationAbove,
  isAbout,
  NOBODY,
  type Testimony,
} from "../../protocol/recovery.ts";

const GENERATION = 4;
const nothingKnown: Testimony = {
  host: "A",
  claim: undefined,
  guest: "none",
  isStopped: false,
  outgoing: undefined,
  incoming: undefined,
  replica: undefined,
};
const outgoing = { migration: "m", peer: "B", generation: GENERATION } as const;
const incoming = { migration: "m", peer: "A", generation: GENERATION, missingBlocks: 3 } as const;

/** What the journals of the source and the destination say at each stage of a migration. */
const sources = {
  none: { claim: { owner: "A", generation: GENERATION }, guest: "running" },
  begun: {
    claim: { owner: "A", generation: GENERATION },
    guest: "suspended",
    outgoing: { ...outgoing, phase: "begun" },
  },
  aborted: {
    claim: { owner: "A", generation: GENERATION },
    guest: "running",
    outgoing: { ...outgoing, phase: "aborted" },
  },
  "handed-over": {
    claim: { owner: "B", generation: GENERATION + 1 },
    guest: "suspended",
    outgoing: { ...outgoing, phase: "handed-over" },
  },
  "handed-over, guest lost": {
    claim: { owner: "B", generation: GENERATION + 1 },
    outgoing: { ...outgoing, phase: "handed-over" },
  },
} as const satisfies Record<string, Partial<Testimony>>;
const destinations = {
  none: {},
  receiving: { guest: "incoming", incoming: { ...incoming, phase: "receiving" } },
  prepared: { guest: "suspended", incoming: { ...incoming, phase: "prepared" } },
  "prepared, memory lost": { incoming: { ...incoming, phase: "prepared" } },
  renounced: { claim: { owner: "A", generation: GENERATION + 2 } },
  "owner, runs": {
    claim: { owner: "B", generation: GENERATION + 1 },
    guest: "running",
    incoming: { ...incoming, phase: "owner" },
  },
  "owner, suspended": {
    claim: { owner: "B", generation: GENERATION + 1 },
    guest: "suspended",
    incoming: { ...incoming, phase: "owner" },
  },
  "owner, off": {
    claim: { owner: "B", generation: GENERATION + 1 },
    incoming: { ...incoming, phase: "owner" },
  },
  "adopted it": { claim: { owner: "B", generation: GENERATION + 2 }, guest: "running" },
} as const satisfies Record<string, Partial<Testimony>>;

const source = (name: keyof typeof sources): Testimony => ({ ...nothingKnown, ...sources[name] });
const destination = (name: keyof typeof destinations): Testimony => {
  return { ...nothingKnown, host: "B", ...destinations[name] };
};
const spoken = (decision: Decision): string =>
  "at" in decision ? `${decision.do} at ${decision.at}` : decision.do;

describe("recover, when both hosts answer", () => {
  it.each([
    ["none", "receiving", "roll-back at B"],
    ["none", "prepared", "roll-back at B"],
    ["none", "none", "nothing"],
    ["begun", "none", "nothing"],
    ["begun", "receiving", "nothing"],
    ["begun", "prepared", "nothing"],
    ["aborted", "none", "nothing"],
    ["aborted", "receiving", "roll-back at B"],
    ["aborted", "prepared", "roll-back at B"],
    ["aborted", "prepared, memory lost", "roll-back at B"],
    ["handed-over", "none", "renounce at B"],
    ["handed-over", "receiving", "renounce at B"],
    ["handed-over", "prepared", "finish-handover at A"],
    ["handed-over", "prepared, memory lost", "renounce at B"],
    ["handed-over", "renounced", "take-back at A"],
    ["handed-over", "owner, runs", "nothing"],
    ["handed-over", "owner, suspended", "resume at B"],
    ["handed-over", "owner, off", "boot at B"],
    ["handed-over", "adopted it", "let-go at A"],
    ["handed-over, guest lost", "prepared", "finish-handover at A"],
    ["handed-over, guest lost", "prepared, memory lost", "finish-handover at A"],
    ["handed-over, guest lost", "none", "renounce at B"],
    ["handed-over, guest lost", "renounced", "take-back at A"],
    ["none", "owner, runs", "fence at A"],
    ["aborted", "adopted it", "fence at A"],
  ] as const)("source record `%s`, destination record `%s`: recover decides `%s`", (at, to, answer) => {
    const [mine, theirs] = [source(at), destination(to)];
    expect(spoken(decide({ mine, theirs }))).toBe(answer);
    // The answer is the same on whichever of the two hosts `recover` is run.
    expect(decide({ mine: theirs, theirs: mine })).toEqual(decide({ mine, theirs }));
  });

  it("recover never lets a host run the domain if the other host owns a higher generation", () => {
    for (const at of Object.keys(sources) as (keyof typeof sources)[]) {
      for (const to of Object.keys(destinations) as (keyof typeof destinations)[]) {
        const [mine, theirs] = [source(at), destination(to)];
        const decision = decide({ mine, theirs });
        if (decision.do !== "resume" && decision.do !== "boot") continue;
        const runner = decision.at === "A" ? mine : theirs;
        const other = decision.at === "A" ? theirs : mine;
        expect(runner.claim?.owner).toBe(runner.host);
        expect(other.claim?.generation ?? 0).toBeLessThanOrEqual(runner.claim!.generation);
      }
    }
  });

  it("if both hosts own the same generation, recover reports a conflict and changes nothing", () => {
    const theirs: Testimony = { ...source("none"), host: "B", claim: { owner: "B", generation: GENERATION } };
    expect(decide({ mine: source("none"), theirs })).toEqual({
      do: "conflict",
      hosts: ["A", "B"],
      generation: GENERATION,
      // If the operator lets this host adopt the domain (become its owner), the domain gets a higher generation than
      // any that a host is said to have.
      adoption: { from: "running guest", generation: GENERATION + 1 },
    });
    expect(decide({ mine: source("none"), theirs, heard: 40 })).toMatchObject({
      adoption: { generation: 41 },
    });
  });

  it("the source takes the domain back under a generation that neither host has used", () => {
    expect(decide({ mine: source("handed-over"), theirs: destination("none") })).toMatchObject({
      generation: 6,
    });
    expect(decide({ mine: source("handed-over"), theirs: destination("renounced") })).toMatchObject({
      generation: 6,
    });
  });
});

describe("recover after a handover, when the destination's journal does not say who has the domain", () => {
  const handedOver = source("handed-over");
  const repaired: Testimony = {
    ...destination("owner, off"),
    claim: { owner: NOBODY, generation: GENERATION + 2 },
    replica: GENERATION + 1,
  };

  it("if the destination's journal was repaired, the source stays frozen, and the operator may choose either host", () => {
    expect(decide({ mine: handedOver, theirs: repaired })).toMatchObject({
      do: "wait",
      adoption: { from: "frozen guest", generation: GENERATION + 3 },
    });
    // The destination cannot adopt the domain (become its owner), because it lacks three blocks that only the source
    // has.
    expect(decide({ mine: repaired, theirs: handedOver })).toMatchObject({
      do: "wait",
      adoption: { refused: "3 blocks are only on A" },
    });
    const whole: Testimony = { ...repaired, incoming: undefined };
    expect(decide({ mine: whole, theirs: handedOver })).toMatchObject({
      do: "wait",
      adoption: { from: "disk", generation: GENERATION + 3 },
    });
    // The hosts must also wait if the destination's repaired journal is older than the handover. Such a journal does
    // not mention the handover, but this does not mean that the destination has given the domain back.
    const older: Testimony = { ...whole, claim: { owner: NOBODY, generation: 2 }, replica: 1 };
    expect(decide({ mine: handedOver, theirs: older }).do).toBe("wait");
    expect(decide({ mine: older, theirs: handedOver }).do).toBe("wait");
  });

  it("the source cannot adopt the domain while its guest runs at the destination", () => {
    const living: Testimony = { ...repaired, guest: "running" };
    expect(decide({ mine: handedOver, theirs: living })).toMatchObject({
      do: "wait",
      adoption: { refused: "it runs on B" },
    });
  });

  it("the source does not take the domain back if the destination names an impossible generation", () => {
    const absurd = Number.MAX_SAFE_INTEGER;
    for (const generation of [GENERATION + 1, GENERATION + 3, absurd]) {
      const liar: Testimony = { ...destination("none"), claim: { owner: "A", generation } };
      expect(decide({ mine: handedOver, theirs: liar })).toMatchObject({
        do: "wait",
        adoption: { from: "frozen guest", generation: GENERATION + 2 },
      });
      expect(decide({ mine: liar, theirs: handedOver }).do).toBe("nothing");
    }
  });
});

describe("recover, when the other host does not answer", () => {
  it.each([
    ["none", "nothing"],
    ["begun", "nothing"],
    ["aborted", "nothing"],
    ["handed-over", "wait"],
    ["handed-over, guest lost", "wait"],
  ] as const)("source record `%s`, no answer from the destination: recover decides `%s`", (at, answer) => {
    expect(decide({ mine: source(at), theirs: "unreachable" }).do).toBe(answer);
  });

  it.each([
    ["none", "wait"],
    ["prepared", "wait"],
    ["prepared, memory lost", "wait"],
    ["owner, runs", "nothing"],
    ["owner, suspended", "resume"],
    ["owner, off", "boot"],
  ] as const)("destination record `%s`, no answer from the source: recover decides `%s`", (to, answer) => {
    expect(decide({ mine: destination(to), theirs: "unreachable" }).do).toBe(answer);
  });

  it("recover stops a guest that the host's own journal assigns to another host", () => {
    const stray: Testimony = { ...source("handed-over"), guest: "running", outgoing: undefined };
    const decision = decide({ mine: stray, theirs: "unreachable" });
    expect(decision).toEqual({ do: "fence", at: "A", owner: "B", generation: GENERATION + 1 });
  });

  it("recover offers to adopt a frozen guest or a complete copy, under a generation above all known ones", () => {
    const adoptionOf = (mine: Testimony): unknown => {
      const decision = decide({ mine, theirs: "unreachable" });
      return decision.do === "wait" ? decision.adoption : undefined;
    };
    expect(adoptionOf(source("handed-over"))).toEqual({ from: "frozen guest", generation: 6 });
    expect(adoptionOf(source("handed-over, guest lost"))).toEqual({ from: "disk", generation: 6 });
    const replica: Testimony = { ...nothingKnown, claim: { owner: "B", generation: 9 }, replica: 7 };
    expect(adoptionOf(replica)).toEqual({ from: "replica", generation: 10, replica: 7 });
    expect(adoptionOf({ ...replica, replica: undefined })).toHaveProperty("refused");
    // The destination cannot adopt the domain (become its owner), because it lacks blocks that only the source has.
    expect(adoptionOf(destination("prepared"))).toHaveProperty("refused");
    const whole = {
      ...destination("prepared"),
      incoming: { ...incoming, missingBlocks: 0, phase: "prepared" },
    } as const;
    expect(adoptionOf(whole)).toEqual({ from: "frozen guest", generation: 6 });
  });
});

describe("testimony: what a host reports about a domain", () => {
  it("a testimony counts only if it mentions the migration that the other host reports", () => {
    expect(isAbout(destination("none"), destination("prepared"))).toBe(false);
    expect(isAbout(source("none"), source("begun"))).toBe(false);
    expect(isAbout(destination("receiving"), destination("prepared"))).toBe(true);
  });

  it("generationAbove is also higher than the generation that a prepared migration will begin", () => {
    expect(generationAbove(destination("prepared"))).toBe(6);
    expect(generationAbove(nothingKnown)).toBe(1);
  });
});

describe("recover, when a host's journal came from a backup", () => {
  const copy: Testimony = { ...nothingKnown, host: "B", claim: { owner: "A", generation: 7 }, replica: 6 };

  it.each([
    ["owns an earlier generation", { owner: "A", generation: 4 }],
    ["names another owner", { owner: "B", generation: 4 }],
    ["does not know the VM", undefined],
  ])("the host with a copy can adopt the domain if the journal of its last owner %s", (_, claim) => {
    const answer = decide({ mine: copy, theirs: { ...nothingKnown, claim } });
    expect(answer).toMatchObject({ do: "wait", isOlder: true });
    expect(answer).toMatchObject({ adoption: { from: "replica", generation: 8, replica: 6 } });
  });

  it("the last owner waits only if its own word proves a later generation", () => {
    const mine: Testimony = { ...nothingKnown, claim: { owner: "A", generation: 4 } };
    expect(decide({ mine, theirs: copy }).do).toBe("boot");
    for (const theirs of [copy, "unreachable"] as const) {
      const answer = decide({ mine: { ...mine, had: 7 }, theirs });
      expect(answer).toMatchObject({ do: "wait", isOlder: true, adoption: { from: "disk", generation: 8 } });
    }
  });

  it("a host whose journal is up to date does not wait for one that knows less", () => {
    const owner: Testimony = { ...nothingKnown, claim: { owner: "A", generation: 7 }, guest: "running" };
    expect(decide({ mine: copy, theirs: owner }).do).toBe("nothing");
  });
});

it("an owner that still lacks blocks cannot outbid another host's claim", () => {
  const rival = (generation: number): Testimony => ({ ...nothingKnown, claim: { owner: "A", generation } });
  for (const theirs of ["unreachable", rival(GENERATION + 1), rival(GENERATION + 2)] as const) {
    const adoptionWith = (missingBlocks: number) => {
      const arrival = { ...incoming, phase: "owner", missingBlocks } as const;
      const mine = { ...nothingKnown, host: "B", ...destinations["owner, runs"], incoming: arrival };
      return adoptionOf({ mine, theirs, heard: GENERATION + 1 })?.adoption;
    };
    expect(adoptionWith(3)).toEqual({ refused: "3 blocks are only on A" });
    expect(adoptionWith(0)).toMatchObject({ from: "running guest" });
  }
});
