/** The calls between the two processes about meetings at relays (`network/meeting/`). */

import type { Appointment, Outcome, Tried } from "../network/meeting/appointments.ts";
import type { MeetingOrder } from "../network/meeting/relay.ts";

/** The methods of the data process. */
export type MeetingSide = {
  /** Prepares a meeting of two other hosts at the data port. Returns a ticket for each. */
  reserve(order: MeetingOrder): Promise<[string, string]>;
  /** Begins to attend a meeting that another host has asked for. */
  join(appointment: Appointment): void | Promise<void>;
  /** Cuts the data connections through a suspect relay that make no progress. */
  doubt(relay: string): Promise<void>;
};

/** The methods of the control process. */
export type ArrangingSide = {
  arrange(host: string, tried: readonly Tried[]): Promise<Appointment>;
  report(appointment: Appointment, outcome: Outcome): void | Promise<void>;
  /** Returns the placeholder for a dial-back or a meeting, if the control connection shows that the host cannot be dialled. */
  placeholderOf(host: string): Promise<string | undefined>;
  /** Counts bytes that the data process has relayed. Returns how many more it may relay in this month. */
  account(bytes: number): Promise<number>;
};
