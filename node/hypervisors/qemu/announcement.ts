/** Tells the network on which host a guest is. */

import type { QmpClient } from "../qmp/qmp-client.ts";

/**
 * QEMU sends frames from which the network's switches learn where the VM is now: at once, then at growing intervals for
 * half a second. It also asks guests with a virtio card to announce themselves.
 */
const ANNOUNCEMENT = { initial: 50, max: 550, rounds: 5, step: 100 };

export async function announce(client: QmpClient): Promise<void> {
  await client.execute("announce-self", ANNOUNCEMENT);
}
