/** Connects the data network to the control process, which arranges connections to hosts that cannot be dialled. */

import type { NodeConfig } from "../config/config.ts";
import type { ControlSide } from "../ipc/control-side.ts";
import { DialBackNetwork } from "../transport/dial-back.ts";
import { type Arranger, meetAtAnyRelay } from "../transport/meeting/appointments.ts";
import type { MeetingPoint } from "../transport/meeting/meeting-point.ts";
import type { Network } from "../transport/network.ts";

/** Returns a network that also reaches hosts which cannot be dialled, and sets the limits of this host as a relay. */
export function reachingHiddenHosts(
  network: Network & { meetings: MeetingPoint },
  { control, relay }: { control: Pick<ControlSide, "askToDial" | "meetings">; relay: NodeConfig["relay"] },
): DialBackNetwork {
  const { meetings } = network;
  meetings.relay.meter.setLimits({
    bytesPerSecondMax: relay.bandwidthMaxBytesPerSecond,
    account: (bytes) => control.meetings.account(bytes),
  });
  const arrangerFor = (host: string): Arranger => ({
    arrange: (tried) => control.meetings.arrange(host, tried),
    report: (appointment, outcome) => control.meetings.report(appointment, outcome),
  });
  return new DialBackNetwork({
    network,
    ask: (host, nonce) => control.askToDial(host, nonce),
    wayTo: (host) => control.meetings.placeholderOf(host),
    meet: (host, signal) => meetAtAnyRelay(arrangerFor(host), (at) => meetings.dial(at, signal), signal),
  });
}
