/** Plays a router at 192.168.1.1 that opens ports only for good, and answers a timed lease with the error in argv. */

import { createSocket } from "node:dgram";
import { createServer } from "node:http";

const [ADDRESS, PORT] = ["192.168.1.1", 5000];
const SERVICE =
  "<serviceType>urn:schemas-upnp-org:service:WANIPConnection:1</serviceType><controlURL>/</controlURL>";

function answerTo(request: string): [status: number, body: string] {
  if (request.includes("GetSpecificPortMappingEntry")) return [500, "<errorCode>714</errorCode>"];
  if (/<NewLeaseDuration>[1-9]/.test(request)) return [500, `<errorCode>${process.argv[2]}</errorCode>`];
  return [200, `<service>${SERVICE}</service><NewExternalIPAddress>11.0.1.2</NewExternalIPAddress>`];
}

createServer(async (request, response) => {
  const [status, body] = answerTo((await request.toArray()).join(""));
  response.writeHead(status).end(`<root>${body}</root>`);
}).listen(PORT, ADDRESS);

const search = createSocket("udp4", (_, { port, address }) =>
  search.send(`HTTP/1.1 200 OK\r\nLOCATION: http://${ADDRESS}:${PORT}/\r\n\r\n`, port, address),
).bind(1900, ADDRESS);
