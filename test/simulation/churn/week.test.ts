/**
 * Runs the same simulation as `run.ts`, but counts records instead of measuring the heap. After a week in which hosts
 * and domains come and go, the hosts must not keep more records than after a day.
 */

import { beforeAll, describe, expect, it } from "vitest";
import { WAN } from "../../../protocol/membership/config.ts";
import { ChurnedCluster, DAY_HOURS, type Kept } from "./week.ts";

const seed = Number(process.env.SEED ?? 1);
const HOSTS = 5;
const DOMAINS = 20;
const DAYS = 7;

describe(`simulated week in which hosts and domains come and go, ${HOSTS} hosts, SEED=${seed}`, () => {
  let cluster: ChurnedCluster;
  const days: Kept[] = [];
  beforeAll(() => {
    // With the timings for a WAN, hosts probe each other only a fifth as often, which makes the test faster.
    cluster = new ChurnedCluster({ hosts: HOSTS, domains: DOMAINS, days: DAYS, seed, config: WAN });
    for (let day = 0; day < DAYS; day++) {
      for (let hour = 0; hour < DAY_HOURS; hour++) cluster.hour();
      days.push(cluster.kept());
    }
  });

  it("the week contains every kind of change, and all hosts agree at its end", () => {
    const { deaths, leaves, replacements, moves, made } = cluster.happened;
    expect(Math.min(deaths, leaves, replacements)).toBeGreaterThan(5);
    expect(moves).toBeGreaterThan(DOMAINS * DAYS * DAY_HOURS * 0.5);
    expect(made).toBeGreaterThan(DOMAINS + DAYS * DAY_HOURS);
    expect(cluster.agrees()).toBe(true);
  });

  it("a host keeps one record for each other member, and none for replaced hosts", () => {
    for (const { members, gone, tombstones } of days) {
      expect({ members, gone, tombstones }).toEqual({ members: HOSTS - 1, gone: 0, tombstones: 0 });
    }
  });

  it("a host keeps one placement record for each domain, and those of destroyed domains for a day", () => {
    for (const { placements, placedDomains } of days) {
      expect(placements).toBe(placedDomains);
      // Each hour, two domains are created and two destroyed. The record of a destroyed domain is deleted in the hour
      // after it has become a day old.
      expect(placements).toBeLessThanOrEqual(DOMAINS + 2 * (DAY_HOURS + 1));
    }
  });

  it("no host has unfinished work left over from earlier hours", () => {
    for (const { underWay } of days) expect(underWay).toBeLessThanOrEqual(HOSTS);
  });

  it("the member list keeps at most three statements for each host, however often it came back", () => {
    const { replacements, deaths, leaves } = cluster.happened;
    const everMembers = HOSTS + replacements;
    // The member list keeps two statements about each host: its admission and its latest renewal. If the host was
    // revoked, the list keeps a third one. For the founder, the statement that founded the cluster takes the place of
    // the admission.
    expect(days.at(-1)!.statements).toBeLessThanOrEqual(2 * everMembers + replacements);
    expect(deaths + leaves).toBeGreaterThan(HOSTS);
  });
});
