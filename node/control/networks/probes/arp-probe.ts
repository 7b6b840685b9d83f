/** Asks machines on one interface for their MAC addresses, to learn whether frames reach them and come back. */

import { announcement, BROADCAST } from "../../../switch/frames.ts";
import { VNET_BYTES } from "../../../switch/records.ts";
import type { Interface } from "../../../system/interfaces.ts";
import { RawSocket } from "../../../system/raw-socket.ts";

const ETHER_TYPE_ARP = 0x0806;
/** The EtherType, and the fields that say "IPv4 on Ethernet". */
const ARP_HEAD = "0806000108000604";
const [REQUEST, REPLY] = [1, 2];
const AT = { source: 6, head: 12, kind: 20, senderMac: 22, sender: 28, target: 38, end: 42 };
const FRAME_BYTES = 60;
const READ_FRAMES_MAX = 512;
const EVERYONE = "ff:ff:ff:ff:ff:ff";
/** The sender's address in a probe (RFC 5227). It needs no address in the LAN, and changes no machine's ARP cache. */
const NO_ADDRESS = "0.0.0.0";

export type Sender = { mac: string; address: string };

export class ArpProbe {
  /** How many questions in a row got no answer. */
  misses = 0;
  /** Like `misses`, but a reply to an ordinary request, such as the kernel's, does not count as an answer. */
  ignored = 0;
  /** The address that has answered the last question; undefined after a miss. */
  answered: string | undefined;
  #socket: RawSocket | undefined;
  #interface: Pick<Interface, "index" | "address"> | undefined;
  #asked: string | undefined;

  /** Moves the probe to this interface. Without one, closes its socket. */
  use(found: Interface | undefined): void {
    // A tunnel or a PPP link has no MAC address, and no ARP.
    const next = found?.address.length === EVERYONE.length ? found : undefined;
    if (next?.index !== this.#interface?.index) {
      this.#socket?.close();
      this.#socket = next && RawSocket.forFrames(next.index, ETHER_TYPE_ARP);
      this.#asked = undefined;
    }
    this.#interface = next;
  }

  /** Looks for the answer to the last question, and asks `target`. Returns the senders of all ARP frames meanwhile. */
  round(target: string | undefined): Sender[] {
    if (this.#socket === undefined) return [];
    const heard = this.#read(this.#socket);
    const answers = heard.filter(({ address, isReply }) => isReply && address === this.#asked);
    if (answers.some(({ isToProbe }) => isToProbe)) this.ignored = 0;
    else if (this.#asked !== undefined) this.ignored += 1;
    const [answer] = answers;
    this.answered = answer?.address;
    if (answer !== undefined) this.misses = 0;
    else if (this.#asked !== undefined) this.misses += 1;
    this.#asked = target;
    // Broadcast only after a miss: the address may have moved to another machine.
    const mac = answer !== undefined && answer.address === target ? answer.mac : EVERYONE;
    if (target !== undefined) this.ask({ mac, address: target }, NO_ADDRESS);
    return heard;
  }

  /** Sends one question, whose answer `round` does not wait for. */
  ask({ mac, address }: Sender, from: string): void {
    if (this.#interface === undefined) return;
    const frame = Buffer.alloc(FRAME_BYTES);
    frame.write(hexOf(mac), "hex");
    for (const at of [AT.source, AT.senderMac]) frame.write(hexOf(this.#interface.address), at, "hex");
    frame.write(ARP_HEAD, AT.head, "hex");
    frame.writeUInt16BE(REQUEST, AT.kind);
    frame.set(from.split(".").map(Number), AT.sender);
    frame.set(address.split(".").map(Number), AT.target);
    this.#socket?.send(frame);
  }

  /** Teaches the switches around this interface that the MAC address is behind it. */
  announce(mac: string): void {
    this.#socket?.send(announcement(Number.parseInt(hexOf(mac), 16), BROADCAST).subarray(VNET_BYTES));
  }

  #read(socket: RawSocket): (Sender & { isReply: boolean; isToProbe: boolean })[] {
    const heard = [];
    const frame = Buffer.allocUnsafe(AT.end);
    for (let left = READ_FRAMES_MAX; left > 0; left--) {
      const size = socket.receive(frame);
      if (size === 0) break;
      if (size < AT.end || frame.toString("hex", AT.head, AT.kind) !== ARP_HEAD) continue;
      const address = frame.subarray(AT.sender, AT.sender + 4).join(".");
      const mac = frame.toString("hex", AT.source, AT.head).match(/../g)!.join(":");
      // Some systems answer a probe with their own address as the target.
      const isToProbe = [NO_ADDRESS, address].includes(frame.subarray(AT.target, AT.end).join("."));
      if (address !== NO_ADDRESS)
        heard.push({ mac, address, isReply: frame.readUInt16BE(AT.kind) === REPLY, isToProbe });
    }
    return heard;
  }
}

function hexOf(mac: string): string {
  return mac.replaceAll(":", "");
}
