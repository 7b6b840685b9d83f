/** Bugs that `npm run mutate -- --points` puts into the code for points, one at a time. See `../mutants.ts`. */

import type { Mutant } from "../mutants.ts";

const FOLDER = "node/data/replication";

export const POINT_MUTANTS: readonly Mutant[] = [
  {
    name: "a block is overwritten before its undo record is synced",
    file: "storage/logs/undo-log.ts",
    find: "contentsCrc32 }));\n      await this.#sync();",
    replace: "contentsCrc32 }));",
  },
  {
    name: "a point is whole before its blocks are synced",
    file: "node/data/replicas/point-reception.ts",
    find: "await this.#writer.flush();",
    replace: "await this.#writer.idle();",
  },
  {
    name: "a write in post-copy passes no undo log",
    file: "node/data/replicas/postcopy-undo.ts",
    find: "this.#isOver || shared.log.has(run)",
    replace: "true",
  },
  {
    name: "a cut point is not undone",
    file: "node/data/replicas/kept-points.ts",
    find: "(undo) => undo.rollBack(store, tellReaders)",
    replace: "async () => undefined",
  },
  {
    name: "a dropped point's log is not absorbed by the older one",
    file: "node/data/replicas/kept-points.ts",
    find: "await to.absorb(from);",
    replace: "",
  },
  {
    name: "the logs of older points are deleted",
    file: "node/data/replicas/kept-points.ts",
    find: "const needed = [...(held?.older ?? []).map(({ undo }) => undo), ...this.#spared];",
    replace: "const needed = [...this.#spared];",
  },
  {
    name: "an adoption stops one point short",
    file: "node/data/replicas/kept-points.ts",
    find: "held.older.indexOf(state as OlderState) + 1)",
    replace: "Math.max(0, held.older.indexOf(state as OlderState)))",
  },
  {
    name: "a reader does not see the log of an arriving point",
    file: "node/data/replicas/point-pins.ts",
    find: "if (arriving !== undefined) chain.push({ undo: arriving, logs: [] });",
    replace: "",
  },
  {
    name: "a former owner's own end is dropped like any point",
    file: "protocol/points/kept.ts",
    find: "nowMs < ownEndUntilMs",
    replace: "left-- > 0",
  },
  {
    name: "a former owner does not get what the new one has written",
    file: `${FOLDER}/replica-differences.ts`,
    find: "either.union(written[vbd]!);",
    replace: "",
  },
  {
    name: "a former owner's blocks are believed whichever point was adopted",
    file: `${FOLDER}/replica-differences.ts`,
    find: "isOfBoth && isSamePoint(origin.point, ownBlocks?.since) ? ownBlocks : undefined",
    replace: "ownBlocks",
  },
  {
    name: "the former owner does not take the new one's place",
    file: "protocol/points/moved-schedules.ts",
    find: "[...moved, ...ended]",
    replace: "[...moved.filter(({ host }) => host !== move.from), ...ended]",
  },
  {
    name: "a migration does not get the writes since the last cut",
    file: "node/data/snapshot/write-tracking.ts",
    find: "addTo(blocks, uncollected);",
    replace: "blocks;",
  },
  {
    name: "one reader takes the guest's writes away from the others",
    file: "node/data/snapshot/write-tracking.ts",
    find: "= []): WriteTracker {\n    this.#collect();",
    replace: "= []): WriteTracker {\n    this.#since.take(this.#blockCounts());",
  },
  {
    name: "only one of several snapshots keeps what the guest overwrites",
    file: "storage/blocks/cut-store.ts",
    find: "for (const cut of this.#cuts) {",
    replace: "for (const cut of [...this.#cuts].slice(0, 1)) {",
  },
  {
    name: "a domain that is off counts as unchanged although it ran again",
    file: `${FOLDER}/point-sources.ts`,
    find: "return (await this.#areUnchanged(record, rest.identities)) ? rest : undefined;",
    replace: "return rest;",
  },
  {
    name: "a pass takes the writes during its reads for sent",
    file: "node/data/snapshot/copy-snapshot.ts",
    find: "await reader?.harvest();",
    replace:
      "await reader?.harvest(); collect(lacking, domain); blocks.forEach((sent, vbd) => lacking.blocks[vbd]!.subtract(sent));",
  },
  {
    name: "a harvest does not reach the points",
    file: "node/data/attachment/windowed-attachment.ts",
    find: "this.#options.since?.union(written);",
    replace: "",
  },
  {
    name: "the harvest of the switch does not reach the points",
    file: "node/data/attachment/nbd-attachment.ts",
    find: "this.#since?.union(written);",
    replace: "",
  },
  {
    name: "the snapshot lacks the writes since the last pass",
    file: "node/data/snapshot/copy-snapshot.ts",
    find: "collect(lacking, domain);\n      blocks =",
    replace: "blocks =",
  },
  {
    name: "a pass reads through the page cache although the guest bypasses it",
    file: "node/data/attachment/pass-reader.ts",
    find: "uncached.includes(vbd)",
    replace: "false",
  },
  {
    name: "the passes count although the tracker was lost",
    file: "node/data/attachment/nbd-attachment.ts",
    find: "if (stacks.length > 0) this.#since?.lose(reason);",
    replace: "",
  },
  {
    name: "a block that is held back is forgotten",
    file: "node/data/snapshot/pass-plan.ts",
    find: "lacking.map((blocks) => blocks.clone());",
    replace: "[...lacking];",
  },
  {
    name: "a block counts as sent when it is in the spool",
    file: "node/data/snapshot/spool.ts",
    find: "arrived: _arrived, ",
    replace: "",
  },
  {
    name: "the spool is filled from the live disks",
    file: "node/data/snapshot/copy-snapshot.ts",
    find: "spool.fill(sources, blocks)",
    replace: "spool.fill(request.reader!.stores, blocks)",
  },
];
