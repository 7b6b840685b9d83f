/**
 * Keeps libvirt's QEMU from giving a running guest another file. libvirt sets `auto-read-only`, so QEMU opens a disk
 * anew by its name whenever the guest moves to our exports or back. While the name leads to another file, the guest
 * therefore stays where it is.
 */

import { overridden } from "../../../system/overridden.ts";
import type { GuestBond } from "../attachment.ts";
import type { Holding } from "./qmp-attachment.ts";

export function guardedHolding(guest: GuestBond | undefined, holding: Holding): Holding {
  return {
    ...holding,
    hold: (qmp) => {
      const holder = holding.hold(qmp);
      return overridden(holder, {
        toExports: async () => {
          guest?.refuseDisplaced();
          await holder.toExports();
        },
        // Let a point fail as with a written disk, because its error tells the user of the displaced file.
        isUnwritten: async (tracker) => isInPlace(guest) && (await holder.isUnwritten?.(tracker)) === true,
        toNative: async (exported) => {
          guest?.refuseDisplaced();
          await holder.toNative(exported);
        },
      });
    },
  };
}

function isInPlace(guest: GuestBond | undefined): boolean {
  try {
    guest?.refuseDisplaced();
    return true;
  } catch {
    return false;
  }
}
