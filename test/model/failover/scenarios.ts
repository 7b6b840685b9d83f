/** What may happen in each run of the guard's model. Requests and answers may always be lost, and daemons may always hang. */

import type { Scenario } from "./world.ts";

const three = { hosts: 3, voters: [0, 1, 2], holders: [0, 1], termMax: 2, budgets: {} };

export const SCENARIOS = {
  election: { ...three, name: "an election" },
  restart: { ...three, name: "a restarted daemon", budgets: { restarts: 1 } },
  delay: { ...three, name: "a late request or answer", budgets: { delays: 1 } },
  terms: { ...three, name: "two elections, and a point between them", termMax: 3, budgets: { points: 1 } },
  copies: { ...three, name: "a second copy", holders: [0, 1, 2] },
  handover: { ...three, name: "a migration", budgets: { handovers: 1 } },
  loss: { ...three, name: "a lost or repaired journal", budgets: { losses: 1 } },
  end: { ...three, name: "--no-failover", budgets: { ends: 1 } },
  adoption: { ...three, name: "--adopt", budgets: { adoptions: 1 } },
  pause: { ...three, name: "a pause of the failover", budgets: { pauses: 1 } },
  change: { ...three, name: "a change of voters", hosts: 4, nextVoters: [0, 1, 3], budgets: { changes: 1 } },
  outsider: { ...three, name: "an owner that does not vote", hosts: 4, voters: [1, 2, 3] },
  five: {
    ...three,
    name: "five voters",
    hosts: 5,
    voters: [0, 1, 2, 3, 4],
    together: [[0], [1], [2, 3], [4]],
  },
} satisfies Record<string, Scenario>;

/** These take minutes. */
export const LARGE: readonly Scenario[] = [
  { ...three, name: "a pause and a restarted daemon", budgets: { pauses: 1, restarts: 1 } },
  { ...three, name: "a pause and a migration", termMax: 1, budgets: { pauses: 1, handovers: 1 } },
  { ...SCENARIOS.outsider, name: "a pause by an owner that does not vote", budgets: { pauses: 1 } },
  {
    ...three,
    name: "two faults: a migration and a restarted daemon",
    budgets: { handovers: 1, restarts: 1 },
  },
  { ...three, name: "two faults: a migration and a lost journal", budgets: { handovers: 1, losses: 1 } },
  { ...three, name: "two faults: a lost journal and a late message", budgets: { losses: 1, delays: 1 } },
  {
    ...SCENARIOS.change,
    name: "two faults: a change of voters and a lost journal",
    budgets: { changes: 1, losses: 1 },
  },
];
