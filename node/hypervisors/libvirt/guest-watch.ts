/** Learns from libvirt's events that guests have started, ended or been resumed, also across restarts of libvirt. */

import { once } from "node:events";
import { connect } from "node:net";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import type { GuestListener } from "../hypervisor.ts";
import { listenToLifecycles } from "./domain-events.ts";
import { Libvirt } from "./libvirt.ts";

const RETRY_MS = 2_000;
/**
 * These modular daemons exit when they have no client, and systemd does not start them again while the host shuts down.
 * But the drain at a shutdown needs them, for example to find the files of volumes.
 */
const NEEDED_AT_SHUTDOWN = ["virtstoraged-sock", "virtnetworkd-sock"];

/** Implements `Manager.watchGuests`. Never rejects. */
export async function watchGuests(
  socketFolder: string,
  changed: GuestListener,
  signal: AbortSignal,
): Promise<void> {
  const libvirt = new Libvirt(socketFolder);
  signal.addEventListener("abort", () => libvirt.close());
  for (const name of NEEDED_AT_SHUTDOWN) void keepAwake(join(socketFolder, name), signal);
  while (!signal.aborted) {
    // Ignore the error: libvirt is down, which every command reports anyway.
    await listenUntilClosed(libvirt, changed).catch(() => undefined);
    await pause(RETRY_MS, undefined, { ref: false });
  }
}

/** Holds a silent connection to a daemon's socket. */
async function keepAwake(path: string, signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    const socket = connect(path).unref().resume();
    // Ignore the error: the daemon restarts, or this host has the monolithic libvirtd.
    await once(socket, "close", { signal }).catch(() => undefined);
    socket.on("error", () => undefined).destroy();
    await pause(RETRY_MS, undefined, { ref: false });
  }
}

async function listenUntilClosed(libvirt: Libvirt, changed: GuestListener): Promise<void> {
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
