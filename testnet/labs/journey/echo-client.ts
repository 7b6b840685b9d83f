/**
 * `node echo-client.ts ADDRESS PORT EVERY_MS`: keeps one TCP connection to an echo server, and sends numbered lines.
 * Prints the time at which each comes back, as `ping -D` does. Ends if the connection does, or if a line is wrong.
 */

import { connect } from "node:net";
import { createInterface } from "node:readline";

const [address, port, everyMs] = process.argv.slice(2);
const socket = connect({ host: address!, port: Number(port), noDelay: true });
let [sent, received] = [0, 0];

socket.once("connect", () => setInterval(() => socket.write(`${++sent}\n`), Number(everyMs)));
for await (const line of createInterface(socket)) {
  if (line !== String(++received)) throw new Error(`line ${received} came back as ${line}`);
  process.stdout.write(`[${Date.now() / 1000}] ${line}\n`);
}
throw new Error("the server has closed the connection");
