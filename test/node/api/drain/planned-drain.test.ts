/** Tests how a drain follows its plan, and how the way back copes with errors. The daemon's answers are scripted. */

import { expect, onTestFinished, test } from "vitest";
import type { ApiHandlers, PlannedMove } from "../../../../node/contract/api.ts";
import { ControlClient } from "../../../../node/contract/client.ts";
import { type Call, HostDrain } from "../../../../node/contract/drain.ts";
import { fetchBack } from "../../../../node/contract/way-back.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { domainRow, hopReport, hostRows } from "../samples.ts";
import { startTestDaemon } from "../test-daemon.ts";

const ALPHA = { host: domainRow.host, hostName: "alpha", self: true };
const ROWS = ["db", "web"].map((name) => ({ ...domainRow, id: name, name }));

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
