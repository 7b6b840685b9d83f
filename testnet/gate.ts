/** All that a release must pass. The steps must fit into two and a half hours, so a new step replaces an old one. */

import type { Gate } from "./gate/check.ts";
import { DEBIAN_12, programs, ROOT } from "./gate/needs.ts";
import { BUNDLE } from "./gate/shell.ts";
import { labStep, step } from "./gate/step.ts";
import { LAYERS, LIBVIRT, LINUX_GUEST, XEN } from "./labs.ts";

const WEEK = "testnet/labs/week";

export const GATE: Gate = {
  setup: step("setup", `. .ci/steps.sh; prepare; ${BUNDLE}`, { minutes: 2 }),
  steps: [
    step("ci", "env -u SOJOURN_BUNDLE bash .ci/run", { minutes: 48, needs: [ROOT, DEBIAN_12] }),
    // Without root, a week fills no disk.
    labStep("week-lists", `--no-shrink --replay ${WEEK}/lists/*.txt`, { minutes: 10, needs: [ROOT] }),
    labStep("week-layers-lists", `--layers --no-shrink --replay ${WEEK}/lists/layers/*`, {
      minutes: 2,
      needs: LAYERS,
    }),
    labStep("week-libvirt-lists", `--libvirt --no-shrink --replay ${WEEK}/libvirt/lists/*`, {
      minutes: 4,
      needs: LIBVIRT,
    }),
    labStep("week-plain", "--no-shrink --seeds 5", { minutes: 3, needs: [ROOT] }),
    labStep("week-libvirt", "--libvirt --debian mixed --no-shrink --seeds 5", { minutes: 3, needs: LIBVIRT }),
    labStep("package-update", "--from 46c5462d", { minutes: 2 }),
    labStep("package-rpm", "--rpm", { minutes: 2, needs: programs("rpmbuild") }),
    step("install", "bash testnet/labs/install/install-check.sh", { minutes: 2 }),
    labStep("mixed-libvirt", "", { minutes: 5 }),
    labStep("libvirt-13", "--debian 13 --off --restart", { minutes: 3 }),
    labStep("day", "", { minutes: 2 }),
    labStep("tour", "", { minutes: 1 }),
    labStep("qemu", "", { minutes: 2 }),
    labStep("restarts", "qemu", { minutes: 1, needs: LINUX_GUEST }),
    // The other runs of `sites` judge times, and need a machine without other work.
    labStep("sites", "routers no-way", { minutes: 1 }),
    step("kernel", "npm run test:kernel", { minutes: 8, needs: XEN, isNested: true }),
    labStep("xen", "--fast --off --power-cut", { minutes: 11 }),
    labStep("kvm", "--only boot cluster create-small maintain", { minutes: 13 }),
  ],
};
