/** The runs that the soak draws. Keep a run short, so that a soak ends near its time: draw one fault, not all. */

import { globSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { DEBIAN_12, programs, ROOT, SLOW_LINKS } from "./gate/needs.ts";
import { BUNDLE } from "./gate/shell.ts";
import type { Draw, Soak } from "./gate/soak.ts";
import { labStep, step } from "./gate/step.ts";
import { STEPS as KVM_STEPS } from "./hosts/kvm/steps.ts";
import { FAULT_NAMES } from "./hosts/libvirt/breaks.ts";
import { BREAKS } from "./hosts/xen/breaks.ts";
import { SINGLE_GUESTS } from "./hosts/xen/single-guests.ts";
import { killCases } from "./labs/faults/kill-cases.ts";
import { controlLinkCases, linkCases } from "./labs/faults/link-cases.ts";
import { PARTS as NIGHT_PARTS } from "./labs/night/night.ts";
import { breaksOf, nameOf } from "./labs/points/point-run.ts";
import type { Dice } from "./labs/week/dice.ts";
import { LAYERS, LIBVIRT, LINUX_GUEST, XEN } from "./labs.ts";

const CHECKOUT = join(import.meta.dirname, "..");
/** A test file that matches this takes its inputs, or its variant, from the seed. */
const USES_SEED =
  /\/properties\.ts"|\bSEED\b.*\/seeded\.ts"|\bvariants\(|\/(?:network|block-store)\.contract\.ts"/;
const DEBIAN_RELEASES = ["12", "13"];
const QUIET_XEN_GUEST =
  "--memory 120MiB --disk-size 32MiB --second-size 4MiB --pages-per-second 10 --blocks-per-second 1 --files-per-second 0";

const weeks = (seed: number): string => `--no-shrink --from ${seed} --seeds 4`;

/** Without root, a week fills no disk. */
const WEEKS: Draw[] = [
  (_, seed) => labStep("week-plain", weeks(seed), { minutes: 4, needs: [ROOT] }),
  (_, seed) => labStep("week-layers", `--layers ${weeks(seed)}`, { minutes: 4, needs: LAYERS }),
  (dice, seed) =>
    labStep(
      "week-libvirt",
      `--libvirt --debian ${dice.pick([...DEBIAN_RELEASES, "mixed", "mixed"])} ${weeks(seed)}`,
      {
        minutes: 4,
        needs: LIBVIRT,
      },
    ),
];

const RANDOMISED: Draw[] = [
  (dice, seed) => {
    const files = some(dice, 6, seededTests()).join(" ");
    const command = `npm run unpack -- all && NEW_SEED=${seed} npx --no-install vitest run ${files}`;
    return step("tests", command, { minutes: 5, needs: [ROOT, DEBIAN_12] });
  },
  (_, seed) => step("sim-migration", `npm run sim -- --seeds 200 --from ${seed}`, { minutes: 1 }),
  (_, seed) => step("sim-maintain", `npm run sim -- maintain --seeds 600 --from ${seed}`, { minutes: 1 }),
  (_, seed) => step("sim-failover", `npm run sim -- failover --seeds 30000 --from ${seed}`, { minutes: 1 }),
  (_, seed) => step("sim-points", `npm run sim -- points --seeds 40 --from ${seed}`, { minutes: 1 }),
];

const OTHER_LABS: Draw[] = [
  (dice, seed) => {
    const cases = [...killCases(), ...linkCases(), ...controlLinkCases()];
    const names = some(dice, 12, cases).map(({ name }) => name);
    return labStep("faults", `--seed ${seed} --only ${names.join(",")}`, { minutes: 4 });
  },
  (dice) => labStep("libvirt-break", `--break ${dice.pick(FAULT_NAMES)}`, { minutes: 10 }),
  () => labStep("libvirt-cloud", "--cloud", { minutes: 5 }),
  () =>
    labStep("libvirt-modular", "--protect", {
      minutes: 10,
      needs: [DEBIAN_12],
      before: "npm run unpack -- modular && MODULAR=1",
    }),
  (_, seed) => labStep("restarts-faults", `faults --from ${seed} --runs 3`, { minutes: 3 }),
  (dice, seed) =>
    labStep("restarts-cuts", `${dice.pick(["power", "switch", "thin"])} --from ${seed} --runs 3`, {
      minutes: 4,
      needs: [SLOW_LINKS],
    }),
  (dice) => labStep("points-plain", `--points 15 --breaks ${pointBreak(dice, false)}`, { minutes: 4 }),
  (dice) =>
    labStep("points-qemu", `--guest qemu --quiesce --points 12 --breaks ${pointBreak(dice, true)}`, {
      minutes: 5,
      needs: [...LINUX_GUEST, ...programs("sqlite3")],
    }),
  (dice) => labStep("night", dice.pick(NIGHT_PARTS), { minutes: 7 }),
  (dice) => labStep("partition", `--shape ${dice.pick(["halves", "three-way", "one-way"])}`, { minutes: 5 }),
  // The slack allows for other work on the machine.
  () => labStep("cluster", "--hosts 5 --slack 3 --rest 10 --changes 10", { minutes: 2 }),
  (dice) => labStep("day", `--debian ${dice.pick(DEBIAN_RELEASES)}`, { minutes: 2 }),
  (_, seed) => labStep("backups", `--seed ${seed}`, { minutes: 3 }),
  () => labStep("journey", "", { minutes: 2 }),
  (_, seed) =>
    labStep(
      "tour",
      `--seed ${seed} --route A,B,C,A,B --restart-daemons --extra-moves --disk-size 1GiB --fill 32MiB`,
      { minutes: 3 },
    ),
  (_, seed) =>
    step(
      "damaged-data-folder",
      `SEED=${seed} npx --no-install vitest run test/e2e/damaged-data-folder.test.ts`,
      {
        minutes: 3,
      },
    ),
  (dice) =>
    labStep("package", dice.pick(["bookworm", "trixie"]), { minutes: 5, needs: programs("debootstrap") }),
  () => labStep("new-machine", "", { minutes: 15 }),
];

const NESTED: Draw[] = [
  () => labStep("xen-pvh", "", { minutes: 10 }),
  () => labStep("xen-hvm", "--fast --type hvm --reboot", { minutes: 11 }),
  () => labStep("xen-qdisk", "--fast --disks qdisk --reboot", { minutes: 7 }),
  () => labStep("xen-network", "--fast --network", { minutes: 12 }),
  () => labStep("xen-try", "--try", { minutes: 15 }),
  () => labStep("xen-failover", "--restart", { minutes: 20 }),
  () => labStep("xen-busy", "--fast --pvh-dom0 --busy --memory 120MiB", { minutes: 20 }),
  () => labStep("xen-pvshim", "--fast --debian 13 --type pvshim --memory 768MiB", { minutes: 31 }),
  (dice) =>
    labStep(
      "xen-break",
      `--pvh-dom0 --break ${some(dice, 3, Object.keys(BREAKS)).join(",")} ${QUIET_XEN_GUEST}`,
      {
        minutes: 15,
      },
    ),
  () => labStep("xen-maintain", "--pvh-dom0 --maintain", { minutes: 46 }),
  (dice) =>
    labStep("xen-debian", `--dom0 debian --type ${dice.pick(["pvh", "hvm", "pv"])} --host-reboot`, {
      minutes: 30,
    }),
  (dice) => labStep("xen-single", `--single ${dice.pick(Object.keys(SINGLE_GUESTS))}`, { minutes: 30 }),
  (dice) =>
    labStep("points-xen", `--guest ${dice.pick(["xen", "xen-qdisk"])} --points 12 --breaks source`, {
      minutes: 20,
      needs: [...XEN, ...programs("sqlite3")],
      isNested: true,
    }),
  () => step("kernel", "npm run test:kernel -- --dom0 debian", { minutes: 15, needs: XEN, isNested: true }),
  (dice) =>
    labStep("kvm-maintain", `--debian ${dice.pick(DEBIAN_RELEASES)} --only ${kvmSteps().maintenance}`, {
      minutes: 60,
    }),
  (dice) =>
    labStep("kvm-guests", `--debian ${dice.pick(DEBIAN_RELEASES)} --only ${kvmSteps().guests}`, {
      minutes: 100,
    }),
  () => labStep("kvm-selinux", "--selinux", { minutes: 42, needs: [DEBIAN_12] }),
];

export const SOAK: Soak = {
  setup: step("setup", BUNDLE, { minutes: 1 }),
  groups: [
    { share: 0.5, draws: WEEKS },
    { share: 0.1, draws: RANDOMISED },
    { share: 0.4, draws: OTHER_LABS },
    { share: 1, isNested: true, draws: NESTED },
  ],
};

/** Returns `count` different items. */
function some<T>(dice: Dice, count: number, items: readonly T[]): T[] {
  const left = [...items];
  return Array.from({ length: count }).flatMap(() => left.splice(dice.below(left.length), 1));
}

function seededTests(): string[] {
  return globSync("test/**/*.test.ts", { cwd: CHECKOUT })
    .filter((file) => USES_SEED.test(readFileSync(join(CHECKOUT, file), "utf8")))
    .sort();
}

function pointBreak(dice: Dice, quiesce: boolean): string {
  return nameOf(dice.pick(breaksOf({ quiesce })));
}

/** The lab's steps form two series that have no guest in common. */
function kvmSteps(): { maintenance: string; guests: string } {
  const names = KVM_STEPS.map(({ name }) => name);
  const cut = names.indexOf("create-web");
  return { maintenance: names.slice(0, cut).join(" "), guests: `boot cluster ${names.slice(cut).join(" ")}` };
}
