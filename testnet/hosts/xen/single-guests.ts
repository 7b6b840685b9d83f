/** `--single`: runs of `--volumes` with one guest each. Emulated hosts are too slow for several of these guests at once. */

import type { VolumeOptions } from "./volumes.ts";

/** The hosts of these runs: Xen 4.20 with a PVH dom0, whose bridges filter VLANs. */
export const SINGLE_HOSTS = { volumes: true, pvhDom0: true, debian: "13", vlan: 20 } as const;

export const SINGLE_GUESTS = {
  legacy: { guests: ["legacy"], only: ["boot", "create", "there", "back"] },
  vlan: { guests: ["linux"], only: ["boot", "create", "there"] },
  busy: { guests: ["linux"], only: ["boot", "create", "there", "busy"] },
  uefi: { guests: ["uefi"], only: ["create-off", "there"] },
  large: { guests: ["large"], only: ["create-off", "there"] },
} as const satisfies Record<string, VolumeOptions>;
