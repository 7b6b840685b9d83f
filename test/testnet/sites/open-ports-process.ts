/** Runs `OpenPorts` inside a network namespace. Answers each message with its state; `stop` closes the ports first. */

import { createServer } from "node:net";
import { NO_LOG } from "../../../node/system/log.ts";
import { OpenPorts } from "../../../node/transport/upnp/open-ports.ts";

const listen = { control: { host: "0.0.0.0", port: 4701 }, data: { host: "0.0.0.0", port: 4702 } };
for (const [role, at] of Object.entries(listen)) {
  createServer((socket) => socket.end(`${process.argv[2]} ${role}`)).listen(at);
}
const ports = new OpenPorts({ log: NO_LOG, onChange: () => undefined }, { listen, checkEveryMs: 100 });
const started = ports.start();
process.on("message", async (message) => {
  await started;
  if (message === "stop") await ports.stop();
  const { problem } = ports;
  process.send?.({ control: ports.outerAddress("control"), data: ports.outerAddress("data"), problem });
});
