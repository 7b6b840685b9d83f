/** Run by `host-setup.test.ts` in a network namespace. Takes a gateway over, and prints what guests and clients see. */

import { Resolver } from "node:dns/promises";
import { once } from "node:events";
import { connect, createServer, type Server, type TcpNetConnectOpts } from "node:net";
import { join } from "node:path";
import { run } from "../../../../node/cli/doctor/finding.ts";
import { examineNetworks, type OwnNetwork } from "../../../../node/cli/doctor/networks.ts";
import { RawSocket } from "../../../../node/system/raw-socket.ts";
import { inside } from "../../../../testnet/harness/links/inside.ts";
import { machine, newSetup, sh, tell } from "./in-namespace.ts";
import { LAB, viewOf } from "./parts.ts";

const MAC = "52:54:00:00:00:05";
const ports = [8080, 22, 4701].map((port) => ({ protocol: "tcp", port, toPort: 80 }) as const);
const leases = [{ mac: "52:54:00:00:00:09", address: "10.77.0.99", name: "shop" }];
const fixedAt = (address: string) =>
  viewOf(LAB, {
    a: {},
    lost: { gatewaySinceMs: 1, leases, reservations: [{ mac: MAC, name: "web", address, ports, atMs: 1 }] },
  });
const network = fixedAt("10.77.0.5");
const [part, setup, care] = [network.parts[0]!, newSetup(), { isThorough: true }];

function on<T>(name: string, work: () => Promise<T>): Promise<T> {
  return inside(join(process.argv[2]!, name), work);
}

/** Starts a server that says its name, and whether the client has a privileged port. */
async function serve(name: string, port: number): Promise<Server> {
  const server = createServer((socket) =>
    socket.end(`${name}${socket.remotePort! < 1024 ? " trusts it" : ""}`),
  );
  await once(server.listen(port, "0.0.0.0").unref(), "listening");
  return server;
}

async function ask(options: TcpNetConnectOpts): Promise<string> {
  return (await connect(options).toArray()).join("");
}

/** Returns what `doctor` finds, and types the remedy of its first finding. */
async function doctor(): Promise<string[]> {
  const own = { hostName: "a", role: "gateway", isAlive: true };
  const row = { ...LAB, links: [], hosts: [own], own } as unknown as OwnNetwork;
  const findings = (await examineNetworks([row], { root: "/", run })).filter(
    ({ what }) => what === "firewall" || what === "gateway",
  );
  for (const [, command] of findings[0]?.remedy?.matchAll(/`((?:nft|iptables) .*?)`/g) ?? []) sh(command!);
  return findings.map(({ found }) => found);
}

/** Asks for an address as a guest does, and checks the UDP checksum of the answer on the wire. */
async function offer(): Promise<{ address: string; hasChecksum: boolean }> {
  const index = Number.parseInt(sh(`${guest} ip -o link show eth0`), 10);
  const wire = (await on("guest", async () => RawSocket.forFrames(index, 0x0800)))!;
  const { address } = JSON.parse(
    sh(`${guest} ${process.execPath} ${join(import.meta.dirname, "../../../e2e/dhcp-client.ts")} ${MAC}`),
  );
  const frame = Buffer.alloc(2048);
  while (wire.receive(frame.fill(0)) > 0 && frame.readUInt16BE(34) !== 67);
  // The sum covers the protocol, the length, both addresses and the datagram.
  let sum = 17 + frame.readUInt16BE(38);
  for (let at = 26; at < frame.length; at += 2) sum += frame.readUInt16BE(at);
  return { address, hasChecksum: sum % 0xffff === 0 };
}

const guest = machine("guest", "10.77.0.5/24");
machine("nas", "10.1.0.99/24");
await setup.bridge(part, care, undefined);
sh(`ip link set lo up; ip address add 10.1.0.11/24 dev nas; ip link set guest master lab
  ${guest} ip route add default via 10.77.0.1`);
try {
  const dns = await serve("DNS", 53);
  tell({ taken: await setup.gateway(part, network, care), doctor: await doctor() });
  await Promise.all([once(dns.close(), "close"), setup.endGateway(part)]);

  await serve("host", 22);
  await on("guest", () => serve("guest", 80));
  await on("nas", () => serve("nas", 2049));
  setup.noteLeases(network);
  const obstacle = await setup.gateway(part, network, care);
  const resolver = new Resolver();
  resolver.setServers(["10.77.0.1"]);
  tell({ obstacle, ...setup.gatewayFacts(part), shop: await resolver.resolve4("shop") });
  tell({ fromLowPort: await on("guest", () => ask({ host: "10.1.0.99", port: 2049, localPort: 700 })) });
  const gateway = { host: "10.1.0.11", port: 8080 };
  tell({
    fromLan: await on("nas", () => ask(gateway)),
    fromHost: await ask(gateway),
    ssh: await on("nas", () => ask({ ...gateway, port: 22 })),
  });
  const first = await offer();
  await setup.gateway(part, fixedAt("10.77.0.6"), care);
  tell({ offers: [first, await offer()] });

  sh("iptables -P INPUT DROP; iptables -A FORWARD -j REJECT");
  tell({ iptables: [await doctor(), await doctor(), await doctor()] });
  const chain = (hook: string): string =>
    `chain ${hook}s { type filter hook ${hook} priority 10; ct state established,related accept; iifname vmap { lo : accept }; goto zone; }`;
  sh(
    `nft 'table inet wall { chain zone { tcp dport 22 accept; reject; }; ${chain("input")}; ${chain("forward")}; }'`,
  );
  tell({ nft: [await doctor(), await doctor(), await doctor()] });
} finally {
  await setup.undoOthers([]);
}
