/** The only tests that CI may skip. Any other skip fails the run: install what the test lacks in `.ci/steps.sh`. */

import { LEFT_ON_SLOW_MACHINE } from "./slow-machine.ts";

export type AllowedSkip = {
  file: string;
  /** A part of the test's full name. */
  name: string;
  reason: string;
};

export const ALLOWED_SKIPS: readonly AllowedSkip[] = [
  {
    file: "test/e2e/libvirt-allowed.test.ts",
    name: "a machine with a <varstore>",
    reason: "it needs the libvirt of Debian's unstable release, which changes from day to day",
  },
  {
    file: "test/node/archive/backup/backup-folder.test.ts",
    name: "on a small disk with btrfs > the guests' file system keeps its reserve",
    reason: "the same test runs on ext4",
  },
];

/**
 * The tests that only the release gate runs, by a part of their title: all tests together take two slow cores far more than
 * 70 minutes. Each file still runs in CI. List no test on whose effects a later one builds.
 */
export const LEFT_TO_GATE: readonly { reason: string; titles: readonly string[] }[] = [
  {
    reason: "CI runs it with qcow2",
    titles: [
      "through external snapshots of a raw disk",
      "by changed blocks after a snapshot of a raw disk",
      "are kept for raw, and so are the guest's writes",
      "loses no write to a raw disk that is attached again",
      "a raw disk that `mv` replaces between two boots",
      "a guest keeps a raw disk that is renamed over during a point",
    ],
  },
  {
    reason: "CI runs it with kills at other steps",
    titles: [
      "a domain whose daemon is killed at destination-",
      "a domain whose QEMU is killed at source-",
      "boots if its host was killed at destination-point-arriving",
      "boots if its host was killed at destination-point-whole",
    ],
  },
  {
    reason: "CI runs it with a pipe, and moves, a thaw, a cancel and bad streams with a tunnel too",
    titles: [
      ...["a started", "starting", "a suspended", "suspending", "a destroyed", "a restarted", "a pause"],
      ...["a domain can be shut", "a domain can be destroyed", "a domain whose", "a domain that was moved"],
      ...["a running", "neither", "after a thaw", "the target accepts more memory even", "if a migration"],
    ].map((start) => `a tunnel > every hypervisor adapter must pass this: libvirt > ${start}`),
  },
  {
    reason: "it reopens the database 1000 times, and CI runs it on a disk with space",
    titles: ["has space again > the newest records for forecasts"],
  },
  {
    reason: "the gate runs it with eight seeds",
    titles: ["a flipped bit, a zeroed sector or a lost end of any file is found, or harmless"],
  },
  { reason: "CI runs it in light colours", titles: ["no accessibility problem, in dark colours"] },
  {
    reason: "it is a small lab",
    titles: [
      "a tour to another host and back passes every check",
      "a host with --open-ports can be dialled, invites by itself",
      "a migration goes on through the other relay when its own loses power",
    ],
  },
  {
    reason: "it waits for real leases, and CI runs other failovers",
    titles: [
      "a guarded domain migrates, stops, crashes",
      "a renamed domain with a larger disk restarts on the next host",
      "a busy VM that `migrate` or `drain` restarts has failover again",
      "the fuse has a unit that outlives the daemon",
      "the page announces a failover without advising",
    ],
  },
  ...(process.env.SOJOURN_SLOW_MACHINE === "1" ? LEFT_ON_SLOW_MACHINE : []),
];

/** `.ci/run` sets this. */
export const LEAVES_TO_GATE: boolean = process.env.SOJOURN_LEAVE_TO_GATE === "1";

/** Matches the full name of every test that is not in `LEFT_TO_GATE`. */
export function notLeftToGate(): RegExp {
  const titles = LEFT_TO_GATE.flatMap((each) => each.titles).map((title) => title.replace(/\W/g, "\\$&"));
  return new RegExp(`^(?!.*(?:${titles.join("|")}))`);
}
