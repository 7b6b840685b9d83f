/** The only tests that CI may skip. Any other skip fails the run: install what the test lacks in `.ci/steps.sh`. */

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
