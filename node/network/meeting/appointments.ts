/** Meets a host at one relay after the other, until a meeting succeeds. */

import { untilAborted } from "../../../storage/turns.ts";
import type { HostId, Way } from "../network.ts";
import type { Seat } from "./attend.ts";

const RELAYS_TRIED_MAX = 8;

/** A meeting with `peer` that a relay has arranged. It has only types that Node can send to another process. */
export type Appointment = Seat & {
  peer: HostId;
  relay: HostId;
  /** Whether the relay tells the hosts to punch. */
  punches: boolean;
  bytesPerSecondMax?: number | undefined;
};

/**
 * How a meeting has ended. `no-hole`: the punch failed or its socket was useless, and nothing was relayed.
 * `failed`: the relay or the other host was not there.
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

/** A relay at which a meeting has failed. */
export type Tried = { relay: HostId; outcome: Outcome; reason: string };

export type Arranger = {
  /** Asks a relay that is not among `tried`. If none is left, rejects with the failures of all of them. */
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
