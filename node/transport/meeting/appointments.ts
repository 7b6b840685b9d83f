/** Connects to a host with a relay's help (a "meeting"). Tries one relay after the other until one works. */

import { untilAborted } from "../../../storage/queues.ts";
import type { HostId, Way } from "../network.ts";
import type { Seat } from "./attend.ts";

const RELAYS_TRIED_MAX = 8;

/** A rendezvous with `peer` that a relay has arranged. Can be sent over IPC. */
export type Appointment = Seat & {
  peer: HostId;
  relay: HostId;
  /** Whether the hosts should try NAT hole punching. */
  punches: boolean;
  bytesPerSecondMax?: number | undefined;
};

/**
 * The result of a rendezvous at a relay. `no-hole`: hole punching gave no working socket, and nothing was relayed.
 * `failed`: the relay or the other host did not answer.
 */
export type Outcome = "punched" | "relayed" | "no-hole" | "failed";

export class MeetingFailure extends Error {
  override readonly name = "MeetingFailure";
  readonly outcome: Outcome;

  constructor(outcome: Outcome, message: string, options?: ErrorOptions) {
    super(message, options);
    this.outcome = outcome;
  }
}

/** A relay through which connecting has failed. */
export type Tried = { relay: HostId; outcome: Outcome; reason: string };

export type Arranger = {
  /** Requests a rendezvous from a relay not in `tried`. If none is left, rejects with all their failures. */
  arrange(tried: readonly Tried[]): Promise<Appointment>;
  report(appointment: Appointment, outcome: Outcome): void | Promise<void>;
};

export async function meetAtAnyRelay<Met extends { way?: Way }>(
  arranger: Arranger,
  attend: (appointment: Appointment) => Promise<Met>,
  signal?: AbortSignal,
): Promise<Met> {
  const tried: Tried[] = [];
  for (;;) {
    const appointment = await untilAborted(arranger.arrange(tried), signal);
    try {
      const met = await attend(appointment);
      await arranger.report(appointment, met.way?.kind === "punched" ? "punched" : "relayed");
      return met;
    } catch (error) {
      if (signal?.aborted) throw signal.reason;
      if (!(error instanceof MeetingFailure)) throw error;
      await arranger.report(appointment, error.outcome);
      tried.push({ relay: appointment.relay, outcome: error.outcome, reason: error.message });
      if (tried.length >= RELAYS_TRIED_MAX) throw error;
    }
  }
}
