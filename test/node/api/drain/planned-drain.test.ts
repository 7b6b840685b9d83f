/** Tests how a drain follows its plan, and how the way back copes with errors. The daemon's answers are scripted. */

import { expect, onTestFinished, test } from "vitest";
import type { ApiHandlers, PlannedMove } from "../../../../node/contract/api.ts";
import { ControlClient } from "../../../../node/contract/client.ts";
import { type Call, HostDrain } from "../../../../node/contract/drain.ts";
import { fetchBack } from "../../../../node/contract/way-back.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { domainRow, hopReport, hostRows, progress } from "../samples.ts";
import { startTestDaemon } from "../test-daemon.ts";

const ALPHA = { host: domainRow.host, hostName: "alpha", self: true };
/** web is paused. It moves, although these drains would not shut it down. */
const ROWS = [
  { ...domainRow, id: "db", name: "db" },
  { ...domainRow, id: "web", name: "web", state: "suspended" as const },
];

async function callOf(handlers: Partial<ApiHandlers>): Promise<Call> {
  const daemon = await startTestDaemon(handlers);
  const client = await ControlClient.connect({ socketPath: daemon.socketPath });
  onTestFinished(() => client.close().then(() => daemon[Symbol.asyncDispose]()));
  return (method, params, how) => client.call(method, params, how);
}

function move(name: string, host?: string): PlannedMove {
  const vm = { domain: name, name, bytes: 0, readBytes: 0, notes: [] };
  return host
    ? { ...vm, to: { host, hostName: host } }
    : { ...vm, obstacle: "no room", obstacleKind: "room" };
}

/** Returns the requested migrations. delta is in maintenance, and each new plan names gamma. */
async function migrationsOf(domains: readonly PlannedMove[], errorOnBeta?: NodeError): Promise<string[]> {
  const asked: string[] = [];
  const maintenance = { since: new Date().toISOString(), by: "anna" };
  const call = await callOf({
    list: () => [],
    hosts: () => [
      { ...hostRows[1]!, host: "beta" },
      { ...hostRows[1]!, host: "delta", maintenance },
    ],
    "drain-plan": (params) => ({ domains: [move(params.domains![0]!, "gamma")] }),
    migrate: ({ domain, to }) => {
      asked.push(`${domain} ${to}`);
      if (to === "beta" && errorOnBeta !== undefined) throw errorOnBeta;
      return hopReport;
    },
  });
  const way = { call, from: ALPHA, to: undefined, nearest: true, planned: { domains }, movesAtOnce: 1 };
  const rules = { all: false, stopsUnmovable: false, includesSuspended: false, isHostStopping: false };
  await new HostDrain({ ...way, ...rules }, ROWS.slice(0, domains.length)).run();
  return asked;
}

test("a VM for which the plan has no room tries after the others", async () => {
  expect(await migrationsOf([move("db"), move("web", "beta")])).toEqual(["web beta", "db gamma"]);
});

test("a VM goes to the next host if the planned one has begun its maintenance hook", async () => {
  const error = new NodeError("HOST_SERVICED", { host: "beta" });
  expect(await migrationsOf([move("db", "beta")], error)).toEqual(["db beta", "db gamma"]);
});

test("a planned host that has been drained since gets no VM", async () => {
  expect(await migrationsOf([move("db", "delta")])).toEqual(["db gamma"]);
});

test.each([
  [{}, ["db beta", "db gamma"]],
  [{ busyRemedy: "allow a longer pause" }, ["db beta"]],
])("a failed migration goes to the next host, unless the guest was too busy: %o", async (facts, asked) => {
  const error = new NodeError("MIGRATION_FAILED", { domain: "db", host: "alpha", reason: "no", ...facts });
  expect(await migrationsOf([move("db", "beta")], error)).toEqual(asked);
});

test.each([
  [60_000, "returned"],
  [0, "failed"],
])(
  "the way back waits %d ms for a host that has not noticed the boot, and never repeats a refusal",
  async (patienceMs, outcome) => {
    const errors: Record<string, NodeError[]> = {
      db: [new NodeError("HOST_DEAD", { host: "alpha", status: "dead", seconds: 60 })],
      web: [new NodeError("HOST_UNFIT", { host: "alpha", reasons: ["it lacks avx2"] })],
    };
    const call = await callOf({
      "away-from-home": () => ROWS,
      migrate: ({ domain }) => {
        const error = errors[domain]!.pop();
        if (error !== undefined) throw error;
        return hopReport;
      },
    });
    expect(await fetchBack({ call, home: ALPHA, patienceMs })).toMatchObject([
      { outcome },
      { outcome: "failed" },
    ]);
  },
);

test.for([
  ["crashed", { wasRunning: true }, false, true],
  ["crashed", {}, false, false],
  ["crashed", {}, true, true],
  ["shutoff", { wasRunning: true }, true, false],
  ["shutoff", { wasDrained: true }, false, true],
] as const)(
  "a VM returns %s, with %o and --crashed %s: it is started: %s",
  async ([state, facts, startsCrashed, isStarted]) => {
    const started: string[] = [];
    const home = { host: ALPHA.host, hostName: "alpha", until: new Date().toISOString(), ...facts };
    const call = await callOf({
      "away-from-home": () => [{ ...domainRow, home }],
      migrate: () => ({ ...hopReport, wasOff: true }),
      show: () => ({ ...domainRow, state, hypervisor: "wasm", advice: "" }),
      start: ({ domain }) => {
        started.push(domain);
        return { domain, name: "web", state: "running" };
      },
    });
    expect(await fetchBack({ call, home: ALPHA }, { startsCrashed })).toMatchObject([
      { outcome: "returned" },
    ]);
    expect(started).toEqual(isStarted ? [domainRow.id] : []);
  },
);

test("the way back fetches a VM that an interrupted drain is still moving away", async () => {
  let tries = 0;
  const call = await callOf({
    "away-from-home": () => [domainRow],
    show: () => ({ ...domainRow, migration: progress, hypervisor: "wasm", advice: "" }),
    migrate: () => {
      if (++tries === 1) throw new NodeError("MIGRATION_TO_SELF", { domain: "web", host: "alpha" });
      return hopReport;
    },
  });
  expect(await fetchBack({ call, home: ALPHA })).toMatchObject([{ outcome: "returned" }]);
  expect(tries).toBe(2);
});
