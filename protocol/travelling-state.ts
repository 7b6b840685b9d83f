/**
 * A VM that its operator has paused, or that is off, is sent with its config wrapped in an object that names its state,
 * such as `{"paused": …}`.
 */

import type { DomainDescription } from "./messages.ts";

const SETTINGS = { suspended: "paused", stopped: "stopped", crashed: "crashed" } as const;

/** The state that the VM keeps at its destination. `stopped` and `crashed`: it has no guest. */
export type TravellingState = "running" | keyof typeof SETTINGS;

/** True if a VM in this state has no guest. */
export function isOffState(state: string): state is "stopped" | "crashed" {
  return state === "stopped" || state === "crashed";
}

/** Returns the config to send for a VM in `state`: wrapped if the VM is paused or off, else unchanged. */
export function travellingConfig(state: string, config: string): string {
  const setting = Object.hasOwn(SETTINGS, state) ? SETTINGS[state as keyof typeof SETTINGS] : undefined;
  return setting === undefined ? config : JSON.stringify({ [setting]: config });
}

/** Unwraps the config of an arriving VM. Returns the VM, and the state that it had at the source. */
export function unpacked(domain: DomainDescription): { domain: DomainDescription; state: TravellingState } {
  for (const [state, setting] of Object.entries(SETTINGS)) {
    const config = settingIn(domain.config, setting);
    if (config !== undefined) return { domain: { ...domain, config }, state: state as keyof typeof SETTINGS };
  }
  return { domain, state: "running" };
}

/** Returns the arriving VM as if it had begun its migration paused, or running. A VM that is off stays so. */
export function withPause(arriving: DomainDescription, isPaused: boolean): DomainDescription {
  const { domain, state } = unpacked(arriving);
  if (isOffState(state)) return arriving;
  return { ...domain, config: travellingConfig(isPaused ? "suspended" : "running", domain.config) };
}

function settingIn(text: string, setting: string): string | undefined {
  if (!text.startsWith(`{"${setting}":`)) return undefined;
  try {
    const { [setting]: config } = JSON.parse(text) as Record<string, unknown>;
    return typeof config === "string" ? config : undefined;
  } catch {
    // Not wrapped: the hypervisor reads this config and reports what is wrong with it.
    return undefined;
  }
}
