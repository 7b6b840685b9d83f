/** Receives a new link from the daemon: its tap, its socket and its description (`Handover` in orders.ts). */

import { closeSync } from "node:fs";
import { Socket } from "node:net";
import { setTimeout as pause } from "node:timers/promises";
import { descriptorCalls, descriptorOf } from "../system/descriptors.ts";
import { firstLine, type Handover } from "./orders.ts";

/** The daemon sends both descriptors right after it has connected. */
const TRIES_MAX = 1_000;

export type ReceivedLink = { handover: Handover; tapFd: number; socket: Socket };

/** Receives one link. Do not read from `connection` first: Node would discard the passed descriptors. */
export async function receiveLink(connection: Socket): Promise<ReceivedLink> {
  const fds: number[] = [];
  try {
    for (let tries = 0; fds.length < 2; tries++) {
      if (tries === TRIES_MAX)
        throw new Error("the daemon did not pass the link's socket and tap to the switch process");
      const fd = descriptorCalls()?.receive(descriptorOf(connection));
      if (fd === undefined) await pause(1);
      else fds.push(fd);
    }
    const handover = (await firstLine(connection)) as Handover;
    const socket = new Socket({ fd: fds[1]!, readable: true, writable: true });
    return { handover, tapFd: fds[0]!, socket };
  } catch (error) {
    for (const fd of fds) closeSync(fd);
    throw error;
  }
}
