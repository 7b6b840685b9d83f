/** `node dhcp-client.ts MAC`: asks the network for an address as a guest does, and prints the offer as JSON. */

import { createSocket } from "node:dgram";

const OPTIONS_AT = 240;
const ROUTER_OPTION = 3;

const discover = Buffer.alloc(300);
// A request on Ethernet, its number, and the wish for an answer by broadcast.
discover.write("01010600" + "0badcafe" + "00008000", "hex");
discover.write(process.argv[2]!.replaceAll(":", ""), 28, "hex");
// The magic cookie, the kind of message, and the end of the options.
discover.write("63825363" + "350101" + "ff", 236, "hex");

const socket = createSocket("udp4");
socket.on("message", (offer) => {
  const addressAt = (offset: number): string => offer.subarray(offset, offset + 4).join(".");
  let at = OPTIONS_AT;
  while (at < offer.length && offer[at] !== ROUTER_OPTION) at += 2 + offer[at + 1]!;
  process.stdout.write(JSON.stringify({ address: addressAt(16), router: addressAt(at + 2) }));
  process.exit(0);
});
socket.bind(68, () => {
  socket.setBroadcast(true);
  const send = (): void => socket.send(discover, 67, "255.255.255.255");
  send();
  setInterval(send, 1_000);
});
