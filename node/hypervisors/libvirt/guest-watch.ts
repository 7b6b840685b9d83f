/** Learns from libvirt's events that guests have started or ended, also across restarts of libvirt. */

import { once } from "node:events";
import { setTimeout as pause } from "node:timers/promises";
import { listenToLifecycles } from "./domain-events.ts";
import { Libvirt } from "./libvirt.ts";

const RETRY_MS = 2_000;

/** Implements `Manager.watchGuests`. Never rejects. */
export async function watchGuests(
  socketFolder: string,
  changed: (uuid?: string) => void,
  signal: AbortSignal,
): Promise<void> {
  const libvirt = new Libvirt(socketFolder);
  signal.addEventListener("abort", () => libvirt.close());
  while (!signal.aborted) {
    // Ignore the error: libvirt is down, which every command reports anyway.
    await listenUntilClosed(libvirt, changed).catch(() => undefined);
    await pause(RETRY_MS, undefined, { ref: false });
  }
}

async function listenUntilClosed(libvirt: Libvirt, changed: (uuid?: string) => void): Promise<void> {
  const connection = await libvirt.connect();
  try {
    const closed = once(connection, "close");
    await listenToLifecycles(connection, changed);
    // Any guest may have started or ended while nothing listened.
    changed();
    await closed;
  } finally {
    connection.close();
  }
}
