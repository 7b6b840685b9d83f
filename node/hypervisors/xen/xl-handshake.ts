/**
 * In a migration of Xen, one xl at the source (sender) and one at the destination (receiver) exchange these messages:
 *
 *   receiver ─▶ sender   banner                         ready for a stream
 *   sender ─▶ receiver   the stream                     ends with the guest suspended
 *   receiver ─▶ sender   "domain received, …"           restored, disks connected, paused as NAME--incoming
 *   sender ─▶ receiver   "domain is yours, …"           xl's own point of no return
 *   receiver ─▶ sender   report                         renamed and unpaused
 *
 * We kill both xls before the last two messages: the sender when its stream is complete, the receiver when it has said
 * "received". Otherwise an xl could decide, after a lost connection, on which host the VM runs. Instead, the host that
 * owns the VM by the journal renames and unpauses it.
 *
 * So a restart of the daemon finds a suspended guest at the source and a paused one at the destination. One process of
 * the receiver remains: like that of `xl create`, it waits for the VM's end and carries out a reboot.
 */

import { badStream } from "../errors.ts";

export const BANNER = "xl migration receiver ready, send binary domain data.\n";
export const RECEIVED = "domain received, ready to unpause\0";

/** xl appends this to the name of a VM that is being received. */
export const INCOMING_SUFFIX = "--incoming";

/** Follows what `xl migrate-receive` writes, and checks it byte by byte. */
export class ReceiverWords {
  #said = "";

  /** True if the receiver is ready for the stream. */
  get isReady(): boolean {
    return this.#said.length >= BANNER.length;
  }

  /** True if the receiver has the complete VM. */
  get hasReceived(): boolean {
    return this.#said.length === BANNER.length + RECEIVED.length;
  }

  /**
   * Takes the next output of the receiving xl. Throws HYPERVISOR_BAD_STREAM if a receiver writes something else at
   * this point of the exchange.
   */
  push(bytes: Uint8Array): void {
    this.#said += Buffer.from(bytes).toString("latin1");
    if ((BANNER + RECEIVED).startsWith(this.#said)) return;
    const reason = `xl says ${JSON.stringify(this.#said.slice(-80))}`;
    throw badStream(reason);
  }
}
