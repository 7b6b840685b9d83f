/** Tests where a host connects at a relay's word. The only sockets here are this test's own, on loopback. */

import { once } from "node:events";
import { type AddressInfo, createServer, type Server } from "node:net";
import { expect, it } from "vitest";
import { attend } from "../../../node/transport/meeting/attend.ts";
import { endpointsOf, mayPunch } from "../../../node/transport/meeting/targets.ts";
import {
  encodeIntroduction,
  HELLO_SIZE,
  readExactly,
  VERDICT,
} from "../../../node/transport/meeting/wire.ts";
import { presentAddresses } from "../../../node/transport/own-addresses.ts";

it("a host punches to no loopback, link-local or multicast address, to none of its own, and to no low port", () => {
  const refused = [
    ...["127.0.0.1", "127.9.9.9", "0.0.0.0", "169.254.7.7", "224.0.0.1", "255.255.255.255"],
    ...["::", "::1", "0:0:0:0:0:0:0:1", "fe80::1", "FEBF::1", "ff02::1", "2001:db8::1%lo"],
    ...["::ffff:127.0.0.1", "::ffff:7f00:1", "::ffff:a9fe:707", "::127.0.0.1"],
    ...["localhost", "2130706433", "127.1", "0177.0.0.1", ""],
    ...presentAddresses(),
  ];
  expect(refused.filter((host) => mayPunch({ host, port: 40_000 }))).toEqual([]);
  const allowed = ["198.51.100.7", "100.64.99.2", "2001:db8::7", "::ffff:198.51.100.7"];
  expect(allowed.filter((host) => mayPunch({ host, port: 1024 }))).toEqual(allowed);
  expect(allowed.filter((host) => mayPunch({ host, port: 1023 }))).toEqual([]);
});

it("a relay's port is dialled at the address where the relay was reached, and never at a loopback address that it names", () => {
  const at = (host: string, port: number): string => `/ip4/${host}/tcp/${port}/p2p/relay`;
  const known = "198.51.100.7";
  expect(endpointsOf(known, [at("192.168.1.5", 4702), at(known, 4704)])).toEqual([
    { host: known, port: 4704 },
  ]);
  expect(endpointsOf(known, ["/dns4/localhost/tcp/4702"])).toEqual([{ host: known, port: 4702 }]);
  expect(
    endpointsOf(known, [at("127.0.0.1", 4702), at("169.254.7.7", 4702), at("203.0.113.9", 4702)]),
  ).toEqual([
    { host: known, port: 4702 },
    { host: "203.0.113.9", port: 4702 },
  ]);
  expect(endpointsOf(known, [at(known, 0), at(known, 70_000), "garbage"])).toEqual([]);
});

it("a relay that names a service on the host's loopback gets no connection to it", async () => {
  let connections = 0;
  const service = createServer((socket) => {
    connections += 1;
    socket.destroy();
  });
  const target = await listen(service);
  const reported = Promise.withResolvers<number>();
  const relay = createServer(async (socket) => {
    const signal = AbortSignal.timeout(20_000);
    await readExactly(socket.on("error", reported.reject), HELLO_SIZE, signal);
    socket.write(encodeIntroduction({ waitMs: 0, beyondMs: 0, endpoints: [target, target] }));
    reported.resolve((await readExactly(socket, 1, signal)).readUInt8());
    socket.end(Uint8Array.of(VERDICT.punched));
  });
  const seat = { endpoints: [await listen(relay)], ticket: "0".repeat(32) };
  const attended = await attend(seat, { isNarrow: () => false, signal: AbortSignal.timeout(20_000) });
  expect({ attended, holes: await reported.promise, connections }).toEqual({
    attended: undefined,
    holes: 0,
    connections: 0,
  });
  service.close();
  relay.close();
});

async function listen(server: Server): Promise<{ host: string; port: number }> {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return { host: "127.0.0.1", port: (server.address() as AddressInfo).port };
}
