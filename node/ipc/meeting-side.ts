/** Calls between the control and data processes for a rendezvous ("meeting") at a relay: see `transport/meeting/`. */

import type { Appointment, Outcome, Tried } from "../transport/meeting/appointments.ts";
import type { MeetingOrder } from "../transport/meeting/relay.ts";

/** The methods of the data process. */
export type MeetingSide = {
  /** Prepares a rendezvous of two other hosts at this relay's data port. Returns a ticket for each. */
  reserve(order: MeetingOrder): Promise<[string, string]>;
  /** Starts to connect to a relay, for a rendezvous that another host has requested. */
  join(appointment: Appointment): void | Promise<void>;
  /** Cuts the data connections through a suspect relay that make no progress. */
  doubt(relay: string): Promise<void>;
};

/** The methods of the control process. */
export type ArrangingSide = {
  arrange(host: string, tried: readonly Tried[]): Promise<Appointment>;
  report(appointment: Appointment, outcome: Outcome): void | Promise<void>;
  /** Returns a placeholder address that means "dial back" or "use a relay", if the host cannot be dialled. */
  placeholderOf(host: string): Promise<string | undefined>;
  /** Counts bytes that the data process has relayed. Returns how many more it may relay in this month. */
  account(bytes: number): Promise<number>;
};
