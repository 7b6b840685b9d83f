/** Tests what `status` says about domains that restart by themselves. */

import { expect, it } from "vitest";
import { stuckRestarts, unreadyRestarts } from "../../../node/api/restarts/restart-wants.ts";
import type { DomainRow, Restart } from "../../../node/contract/api.ts";

const GIB = 2 ** 30;

function row(name: string, restart: Partial<Restart>): DomainRow {
  const voters = ["alpha", "beta", "gamma"].map((host) => ({ host, hostName: host, answers: true }));
  return {
    ...{
      id: name,
      name,
      state: "running",
      host: "alpha",
      hostName: "alpha",
      generation: 1,
      memoryBytes: 2 * GIB,
    },
    ...{ vbds: [], replicas: [], seenBy: "alpha", ageSeconds: 0 },
    restart: {
      state: "ready",
      says: "so it is",
      voters,
      patience: 1,
      term: 1,
      takesOver: "beta",
      ...restart,
    },
  };
}

it("the host that would take over needs memory for all domains at once", () => {
  const domains = ["web", "db"].map((name) => row(name, { freeMemoryBytes: 3 * GIB }));
  expect(unreadyRestarts({ domains: domains.slice(1) })).toEqual([]);
  expect(unreadyRestarts({ domains })).toMatchObject([
    { code: "RESTART_NO_ROOM", host: "beta", domains: ["web", "db"] },
  ]);
});

it("with five voters, one more loss suspends the domain only when two are silent", () => {
  const saysWith = (silent: number): string | undefined => {
    const voters = ["a", "b", "c", "d", "e"].map((host, index) => ({
      host,
      hostName: host,
      answers: index >= silent,
    }));
    return unreadyRestarts({ domains: [row("web", { voters })] })[0]?.says;
  };
  expect([0, 1, 2].map(saysWith)).toEqual([
    undefined,
    "4 of 5 voters of web answer",
    "3 of 5 voters of web answer, so one more loss suspends it",
  ]);
});

it("only a domain that will not run by itself is urgent", () => {
  const states = [
    "ready",
    "no-copy",
    "stopped",
    "cut-off",
    "electing",
    "restarting",
    "waits",
    "gave-up",
  ] as const;
  const domains = states.map((state) => row(state, { state }));
  expect(stuckRestarts({ domains }).map(({ domain }) => domain)).toEqual(["cut-off", "waits", "gave-up"]);
  expect(unreadyRestarts({ domains })).toMatchObject([{ domain: "no-copy", isUrgent: false }]);
});
