/** Tests when a member objects to another host's maintenance. The member is `a`, and has the VM `web`. */

import { describe, expect, test } from "vitest";
import { type MemberFacts, type OwnVm, objectionsTo } from "../../../node/api/maintain/objections.ts";
import { lostPoints } from "../../../node/api/maintain/outlook.ts";
import type { MigrationSummary, Protection, Restart } from "../../../node/contract/api.ts";
import { isOlderXenText, olderXenText } from "../../../node/hypervisors/xen/xen-versions.ts";
import { type Answer, obstaclesIn, unaccepted } from "../../../protocol/maintain/lock.ts";
import type { HostRecord, Order, Step } from "../../../protocol/maintain/records.ts";

async function without(host: string, vm: Partial<OwnVm>, more: Partial<MemberFacts> = {}): Promise<string[]> {
  const facts: MemberFacts = {
    self: "a",
    vms: [{ id: "1", name: "web", state: "running", ...vm }],
    onlyRelays: new Map(),
    restoring: [],
    nameOf: (id) => id,
    unfitness: async () => undefined,
    ...more,
  };
  return (await objectionsTo(facts, host)).map(({ verdict, says }) => `${verdict}: ${says}`);
}

function failover(silent = ""): Restart {
  const voters = [..."abc"].map((host) => ({ host, hostName: host, answers: host !== silent }));
  return { state: "ready", says: "", voters, patience: 1, term: 1 };
}

function replica(host: string, more: Partial<Protection> = {}): Protection {
  return { host, hostName: host, point: { name: "1.1", at: "", ageSeconds: 1 }, ...more };
}

const BEHIND_B = { onlyRelays: new Map([["c", "b"]]) };
const RELAY = "note: b is the only relay from a to c";

describe("a member's objections", () => {
  test("a VM must keep a quorum of voters that answer", async () => {
    const refusal = "refuse: without b, web would have no quorum, and be suspended";
    expect(await without("b", { restart: failover() })).toEqual([]);
    expect(await without("b", { restart: failover("c") })).toEqual([refusal]);
    expect(await without("b", { restart: failover("c"), state: "shutoff" })).toEqual([]);
    expect(await without("d", { restart: failover("c") })).toEqual([]);
    expect(await without("b", { restart: failover() }, BEHIND_B)).toEqual([refusal, RELAY]);
  });

  test("a transfer keeps its peer and its only relay", async () => {
    const migration = { fromName: "a", toName: "c" } as MigrationSummary;
    expect(await without("b", { migration })).toEqual([]);
    expect(await without("c", { migration })).toEqual(["wait: the migration of web needs c"]);
    expect(await without("b", { migration }, { ...BEHIND_B, restoring: ["db"] })).toEqual([
      "wait: the migration of web needs b",
      "wait: the restore of db may need the relay on b",
      RELAY,
    ]);
  });

  test("the only replica is named, and one of two waits until the other is ready", async () => {
    const waits = "wait: no other replica of web is ready";
    const both = { protection: [replica("b"), replica("c")], restart: failover() };
    expect(await without("b", { protection: [replica("b")] })).toEqual([
      "note: while b is down, there is no replica of web",
    ]);
    expect(await without("b", both)).toEqual([]);
    expect(await without("b", both, { unfitness: async () => "c has just booted" })).toEqual([
      `${waits}: c has just booted`,
    ]);
    expect(await without("b", { protection: [replica("b"), replica("c", { late: "slow" })] })).toEqual([
      `${waits}: the replica on c is late`,
    ]);
  });
});

test("the loss of recovery points is accepted for each VM by itself", () => {
  const losing = (name: string) => ({ domain: name, name, losesPoints: true as const });
  const accepted = lostPoints([losing("web"), { domain: "db", name: "db" }]).map(({ risk }) => risk!);
  expect(unaccepted({ accepted }, lostPoints([losing("web"), losing("db")]))).toMatchObject([
    { risk: "points db" },
  ]);
});

test("the warning of an older Xen is told from other warnings", () => {
  expect([olderXenText("4.17", "4.20"), "it has no kernel"].map(isOlderXenText)).toEqual([true, false]);
});

describe("the verdict of a poll", () => {
  const AGREES: Answer = { kind: "answered", objections: [] };
  const verdict = (answer: Answer, step: Step, order: Partial<Order> = {}): string => {
    const turn = { order: "o", by: "b", run: "r", step, attempt: "o", timeoutMs: 1, progressAtMs: 0 };
    const records = new Map<string, HostRecord>([["b", { host: "b", seq: 1, ended: [], turn }]]);
    const poll = {
      self: "a",
      order: { without: [], accepted: [], ...order },
      records,
      nameOf: (id: string) => id,
    };
    return obstaclesIn({ ...poll, answers: new Map([["b", answer]]) })
      .map(({ says }) => says)
      .join();
  };

  test("excluding a host excuses its silence, but not a lock that it still answers for", () => {
    expect(verdict({ kind: "silent" }, "done")).toBe("b does not answer");
    expect(verdict({ kind: "silent" }, "rebooting", { without: ["b"] })).toBe("");
    expect(verdict(AGREES, "servicing", { without: ["b"] })).toBe("b is being serviced");
  });
});
