/**
 * Mutants: versions of the code with one bug put in on purpose, which breaks a rule that the real code keeps. The
 * checker must find every one.
 */

import type { SourceEffect, SourceState } from "../../protocol/source.ts";
import { adoptedFromTheDead, lostWhilePrepared, realParts, type Scenario, scenario } from "./scenarios.ts";
import type { Deps } from "./state.ts";

export type Mutant = { name: string; bug: string; parts: Deps; scenario: Scenario };

type SourceStep = Deps["source"]["step"];
type DestinationStep = Deps["destination"]["step"];

function source(
  change: (
    step: ReturnType<SourceStep>,
    before: SourceState,
    args: Parameters<SourceStep>,
  ) => ReturnType<SourceStep>,
): Deps {
  const step: SourceStep = (...args) => {
    const before = { ...args[0] };
    return change(realParts.source.step(...args), before, args);
  };
  return { ...realParts, source: { ...realParts.source, step } };
}

function destination(
  change: (
    step: ReturnType<DestinationStep>,
    args: Parameters<DestinationStep>,
  ) => ReturnType<DestinationStep>,
): Deps {
  const step: DestinationStep = (...args) => change(realParts.destination.step(...args), args);
  return { ...realParts, destination: { ...realParts.destination, step } };
}

function daemon(wrong: Deps["daemon"]): Deps {
  return { ...realParts, daemon: wrong };
}

const oneCrash = scenario("one crash", ["AB"], { faults: ["crashes"] });
const oneLoss = scenario("one loss", ["AB"], { faults: ["losses"] });
const twoCommands = scenario("two commands of virsh", ["AB"], { faults: ["virsh"], faultsMax: 2, writes: 1 });

export const mutants: readonly Mutant[] = [
  {
    name: "hook-forgets-leaving",
    bug: "libvirt's hook does not hear that the domain leaves",
    scenario: twoCommands,
    parts: daemon({ hookForgetsLeaving: true }),
  },
  {
    name: "hook-opens-early",
    bug: "libvirt may start a domain whose last blocks have not arrived",
    scenario: twoCommands,
    parts: daemon({ hookOpensEarly: true }),
  },
  {
    name: "handover-before-persist",
    bug: "the source sends `handover` before its record is durable",
    scenario: oneCrash,
    parts: source(([state, effects]) => {
      const isHandover = (effect: SourceEffect): boolean =>
        effect.type === "send" && effect.message.type === "handover";
      return [state, [...effects.filter(isHandover), ...effects.filter((effect) => !isHandover(effect))]];
    }),
  },
  {
    name: "frozen-for-want-of-space",
    bug: "a source that could not store the handover leaves its guest frozen",
    scenario: scenario("one refusal", ["AB"], { faults: ["refusals"] }),
    parts: source(([state, effects], before, [, event]) => {
      return event.type === "not-handed-over" ? [before, []] : [state, effects];
    }),
  },
  {
    name: "resume-at-prepared",
    bug: "the destination runs the domain as soon as it is prepared, without waiting for the handover",
    scenario: oneLoss,
    parts: {
      ...destination(([state, effects]) => {
        const isPromise = effects.some(
          (effect) => effect.type === "persist" && effect.record.phase === "prepared",
        );
        if (!isPromise || state.phase !== "prepared") return [state, effects];
        const { begun } = state;
        const owner = { phase: "owner", source: "A", ...begun } as const;
        return [
          state,
          [...effects, { type: "persist", record: owner }, { type: "resume-domain", generation: 2 }],
        ];
      }),
    },
  },
  {
    name: "unfreeze-after-handover",
    bug: "the source lets the domain run again if the link is lost after the handover",
    scenario: oneLoss,
    parts: source(([state, effects], before, [, event]) => {
      const isBack = before.phase === "handing-over" && event.type === "peer-lost";
      return [state, isBack ? [...effects, { type: "unfreeze-domain" }] : effects];
    }),
  },
  {
    name: "forget-prepared",
    bug: "a restarted destination forgets that it was prepared",
    scenario: oneCrash,
    parts: {
      ...realParts,
      destination: {
        ...realParts.destination,
        restore: (record, options) =>
          realParts.destination.restore(
            record,
            record.phase === "prepared" ? { isMemoryLost: true } : options,
          ),
      },
    },
  },
  {
    name: "begun-means-nothing",
    bug: "a restarted source treats a domain that it has handed over as its own",
    scenario: oneCrash,
    parts: {
      ...realParts,
      source: {
        ...realParts.source,
        restore: (record) =>
          realParts.source.restore(record.phase === "handed-over" ? { ...record, phase: "begun" } : record),
      },
    },
  },
  {
    name: "cancel-after-handover",
    bug: "the source accepts a cancellation after the handover",
    scenario: scenario("cancel", ["AB"], { faults: ["cancels"] }),
    parts: source(([state, effects], before, [, event, { migration, destination: to, generation }]) => {
      if (before.phase !== "handing-over" || event.type !== "cancel") return [state, effects];
      const record = { phase: "aborted", migration, destination: to, generation, reason: "" } as const;
      return [
        { phase: "aborting", link: "up", reason: "" },
        [{ type: "unfreeze-domain" }, { type: "persist", record }],
      ];
    }),
  },
  {
    name: "no-thaw",
    bug: "the source leaves the domain frozen if the link is lost before the handover",
    scenario: oneLoss,
    parts: source(([state, effects]) => [state, effects.filter(({ type }) => type !== "thaw-domain")]),
  },
  {
    name: "lost-round",
    bug: "the blocks of the last round before the freeze are not sent",
    scenario: scenario("two writes", ["AB"], { writes: 2 }),
    parts: source((step, before, [, event]) => {
      if (event.type !== "fenced" || before.phase !== "freezing") return step;
      const [state, effects] = step;
      return [
        state,
        effects.map((effect) => {
          if (effect.type !== "send" || effect.message.type !== "prepare") return effect;
          const missing = effect.message.missing.map((bitmap) => {
            const none = bitmap.clone();
            none.clear();
            return none;
          });
          return { ...effect, message: { ...effect.message, missing } };
        }),
      ];
    }),
  },
  {
    name: "late-block-wins",
    bug: "a block that arrives late overwrites what the guest has written since",
    scenario: scenario("late", ["AB"], { writes: 2 }),
    parts: daemon({ storesLateBlocks: true }),
  },
  {
    name: "synchronised-before-flush",
    bug: "the destination sends `synchronised` before it has flushed its disk",
    scenario: scenario("power", ["AB"], { faults: ["powers"], writes: 1 }),
    parts: destination(([state, effects], [, event]) => {
      if (event.type !== "nothing-missing" || state.phase !== "post-copy") return [state, effects];
      const { begun } = state;
      const counts = { pushed: 0, pulled: 0, superseded: 0, late: 0 };
      return [
        { phase: "completed", begun, counts },
        [
          { type: "persist", record: { phase: "synchronised", source: "A", ...begun, counts } },
          { type: "send", message: { type: "synchronised", counts } },
        ],
      ];
    }),
  },
  {
    name: "export-without-looking",
    bug: "a host that boots runs a guest that belongs to another host",
    scenario: scenario("boot", ["AB"], { faults: ["crashes", "losses"], faultsMax: 2 }),
    parts: daemon({ exportsWithoutLooking: true }),
  },
  {
    name: "take-back-at-once",
    bug: "`recover` takes a domain back before the destination has renounced it",
    scenario: scenario("recover", ["AB"], { faults: ["losses", "recovers"], faultsMax: 2 }),
    parts: {
      ...realParts,
      decide: (testimonies) => {
        const decision = realParts.decide(testimonies);
        if (decision.do !== "finish-handover") return decision;
        const { at, migration } = decision;
        return { do: "take-back", at, migration, generation: 3 };
      },
    },
  },
  {
    name: "old-silence-counts",
    bug: "`recover` uses a host's report from before the migration",
    scenario: scenario("old", ["AB"], { faults: ["recovers"] }),
    parts: { ...realParts, isAbout: () => true },
  },
  {
    name: "back-too-early",
    bug: "a host takes a domain back before its migration away has ended",
    scenario: scenario("back", ["AB", "BA"], { writes: 1 }),
    parts: daemon({ takesBackTooEarly: true }),
  },
  {
    name: "adopt-without-raising",
    bug: "a host adopts a domain without a new, higher generation",
    scenario: scenario("adopt", ["AB"], { faults: ["adopts"] }),
    parts: daemon({ adoptsWithoutRaising: true }),
  },
  {
    name: "act-on-old-word",
    bug: "`recover` acts on an outdated copy of the host's own journal",
    scenario: {
      ...scenario("recovers", ["AB"], { faults: ["recovers"], faultsMax: 2 }),
      after: lostWhilePrepared,
    },
    parts: daemon({ actsOnOldWord: true }),
  },
  {
    name: "start-without-asking",
    bug: "an owner that was away starts its domain without asking who has it now",
    scenario: {
      ...scenario("comes back", ["AB"], { faults: ["starts"] }),
      after: adoptedFromTheDead,
    },
    parts: daemon({ startsWithoutAsking: true }),
  },
  {
    name: "one-signature",
    bug: "a host accepts a chain of custody with only one signature for a handover",
    scenario: scenario("forged", ["AB"], { faults: ["forgeries"], custody: true }),
    parts: daemon({ believesOneSignature: true }),
  },
  {
    name: "claims-count",
    bug: "an owner gives its domain up to any host that claims it",
    scenario: scenario("claimed", ["AB"], { faults: ["forgeries"], custody: true }),
    parts: daemon({ believesClaims: true }),
  },
  {
    name: "sources-count",
    bug: "a source may write to a copy without proving that it has the domain",
    scenario: scenario("arrived", ["AB"], { faults: ["forgeries"], custody: true }),
    parts: daemon({ believesSources: true }),
  },
  {
    name: "never-fence",
    bug: "a host keeps running a domain after it has heard of a higher generation",
    scenario: scenario("adopt", ["AB"], { faults: ["adopts"] }),
    parts: daemon({ neverFences: true }),
  },
  {
    name: "recover-boots-what-was-shut-down",
    bug: "`recover` boots a domain that was shut down",
    scenario: scenario("off", ["AB"], { faults: ["recovers"], isOff: true }),
    parts: {
      ...realParts,
      decide: ({ mine, theirs }) =>
        realParts.decide({
          mine: { ...mine, isStopped: false },
          theirs: theirs === "unreachable" ? theirs : { ...theirs, isStopped: false },
        }),
    },
  },
];
