/**
 * Lets a QEMU in a sandbox reach sockets of this daemon. The sockets are in the data folder, which such a QEMU may not
 * enter. So the sockets for guests have a folder of their own there, and QEMU inherits a descriptor of that folder.
 */

import { chmod, mkdir } from "node:fs/promises";
import { basename, join } from "node:path";
import type { NbdServer } from "../../../storage/nbd/server.ts";

/** The descriptor number under which a sandboxed QEMU inherits the guest socket folder. */
export const GUEST_SOCKETS_FD = 3;

/**
 * Returns the path by which a sandboxed QEMU reaches the socket with the file name of `socketPath`. The path stays
 * valid when the daemon is replaced and listens there again.
 */
export function guestSocketPath(socketPath: string): string {
  return `/proc/self/fd/${GUEST_SOCKETS_FD}/${basename(socketPath)}`;
}

/**
 * Opens the socket on which sandboxed QEMUs reach our NBD exports. Any of these QEMUs may connect to it, so the name of
 * an export is a secret that only its own VM's QEMU gets. Other users of this host cannot reach the socket, because
 * they cannot enter the data folder.
 */
export async function listenForGuests(
  server: NbdServer,
  { guestSockets, nbdSocket }: { guestSockets: string; nbdSocket: string },
): Promise<void> {
  await mkdir(guestSockets, { recursive: true });
  await chmod(guestSockets, 0o711);
  const unixPath = join(guestSockets, basename(nbdSocket));
  await server.listen({ unixPath });
  await chmod(unixPath, 0o666);
}
