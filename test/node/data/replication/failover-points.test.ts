/** A replica can take over only with a point from the last failover or later, so it must not wait out its interval. */

import { expect, test } from "vitest";
import { type RunningHost, startHosts } from "../data-hosts.ts";

/** Stores what the control process stores when a host has won an election, or has turned failover on. */
function claim({ name, parts }: RunningHost, domain: string, since: number, wish: "on" | "ended" = "on") {
  const guard = { born: 1, number: 1, voters: ["alpha", "beta", "gamma"], patience: 1 };
  const claim = { guard, term: 1, generation: since, serial: 1, owner: name, copies: ["gamma"], since, wish };
  return parts.metadata.guards.put({ domain, claim, promised: 1, isBlank: false });
}

/** Sends the points that are due, and returns the generation of gamma's. */
async function generationOnGamma({ parts: { replication } }: RunningHost, id: string) {
  await replication.catchUp(id);
  return replication.look(id).find(({ host }) => host === "gamma")?.point?.generation;
}

test("after a move, a replica keeps to its interval, unless its point is too old for a failover", async () => {
  const { alpha, beta, gamma } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, gamma);
  await alpha.migrate(id, beta);
  expect(await generationOnGamma(beta, id)).toBe(1);
  await claim(beta, id, 1);
  expect(await generationOnGamma(beta, id)).toBe(1);
  await claim(beta, id, 2, "ended");
  expect(await generationOnGamma(beta, id)).toBe(1);
  await claim(beta, id, 2);
  expect(await generationOnGamma(beta, id)).toBe(2);
});
