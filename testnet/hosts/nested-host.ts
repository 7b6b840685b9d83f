/** What the labs with nested hosts (`xen/` and `kvm/`) share: a shell on such a host, and waits that suit its speed. */

import { messageOf } from "../../protocol/errors.ts";
import { pause, until } from "../harness/waiting.ts";

export type Answer = { code: number; output: string };

export type NestedHost = {
  readonly name: string;
  /** Runs a shell script as root. Its output has both stdout and stderr. */
  run(script: string, options?: { timeoutMs?: number }): Promise<Answer>;
  /** Like `run`, but rejects if the script fails. */
  must(script: string, options?: { timeoutMs?: number }): Promise<string>;
};

/** For `config.json`. Emulated hosts are about fifty times slower than real ones, so the daemons need longer time limits. */
export const SLOW_HOST_SETTINGS = {
  migration: { freezeTimeoutMs: 240_000, stallTimeoutMs: 180_000 },
  membership: { timings: "wan" },
} as const;

const TIMEOUT_MS = 900_000;
const BOOT_TIMEOUT_MS = 1_800_000;
/** Each look takes an emulated host time, which its work lacks. So the rest after a look is this many times as long. */
const REST_FACTOR = 6;
const REST_MS = { min: 1000, max: 10_000 };
const TRIES = 5;
const VOLUME_GROUP = "vg0";

/** Returns the first result of `look` that is neither false nor undefined, with an emulated host's patience. */
export function untilOnHost<T>(
  what: string,
  look: () => Promise<T | false | undefined>,
  { timeoutMs = TIMEOUT_MS } = {},
): Promise<T> {
  const slowly = async (): Promise<T | undefined> => {
    const sinceMs = performance.now();
    const found = await look();
    if (found !== false && found !== undefined) return found;
    const restMs = REST_FACTOR * (performance.now() - sinceMs);
    await pause(Math.min(REST_MS.max, Math.max(REST_MS.min, restMs)));
    return undefined;
  };
  return until(what, slowly, { timeoutMs });
}

/** Repeats a command: an emulated host may need longer for its first answer than the limits for real hosts allow. */
export async function insist(say: (what: string) => void, command: () => Promise<unknown>): Promise<void> {
  for (let left = TRIES; ; left--) {
    try {
      return void (await command());
    } catch (error) {
      if (left === 1) throw error;
      say(messageOf(error));
    }
  }
}

/** Resolves when systemd has started all units. Throws if one has failed. */
export async function hasBooted(host: NestedHost): Promise<void> {
  const { output } = await host.run("systemctl is-system-running --wait", { timeoutMs: BOOT_TIMEOUT_MS });
  if (output.trim() === "running") return;
  throw new Error(
    `${host.name} is ${output}: ${await host.must("systemctl status --failed --no-pager --lines 20 || true")}`,
  );
}

/** Makes the volume group for `makeVolume` on this device. */
export async function makeVolumeGroup(host: NestedHost, device: string): Promise<void> {
  await host.must(`pvcreate -qq ${device} && vgcreate -qq ${VOLUME_GROUP} ${device}`);
}

/** Makes a logical volume, and returns its path. */
export async function makeVolume(
  host: NestedHost,
  { name, sizeBytes }: { name: string; sizeBytes: number },
): Promise<string> {
  await host.must(`lvcreate -qq -y -Wn -L ${sizeBytes}b -n ${name} ${VOLUME_GROUP}`);
  return `/dev/${VOLUME_GROUP}/${name}`;
}
