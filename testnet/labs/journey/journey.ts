/**
 * `npm run testnet -- journey`: a busy libvirt guest leaves its LAN for a site behind another NAT, goes on to a site
 * that only a relay reaches, and comes home. A client in the home LAN keeps one TCP connection to it all the time.
 */

import { parseArgs } from "node:util";
import { type Column, formatTable } from "../../../node/cli/output.ts";
import type { HopReport } from "../../../node/contract/api.ts";
import { linkWords } from "../../../node/contract/network-words.ts";
import { formatSize } from "../../../node/system/sizes.ts";
import { bridgeToLan } from "../../harness/links/link-lab.ts";
import { unpackLibvirt } from "../../hosts/libvirt/host-root.ts";
import { guestParts } from "../../hosts/qemu/qemu-cluster.ts";
import { ASK_EVERY_MS, Client, type Silences } from "./client.ts";
import { GUEST, startGuest, verifyGuest } from "./guest.ts";
import { LibvirtSites } from "./libvirt-sites.ts";

const JOURNEY_OPTIONS = "[--moves 3] [--json]";

const NETWORK = "office";
const ROUTE = ["home", "branch", "mobile"] as const;

/** `link`: how the guest's new host reaches the home LAN. `errors`: what the guest has found in its disks and memory. */
type Move = Silences &
  Pick<HopReport, "rung" | "diskBytesSent" | "downtimeMs"> & {
    from: string;
    to: string;
    link: string;
    errors: number;
  };

const inMs = (title: string, field: keyof Silences | "downtimeMs"): Column<Move> => ({
  title,
  align: "right",
  cell: (move) => `${Math.round(move[field])} ms`,
});

const COLUMNS: readonly Column<Move>[] = [
  { title: "MOVE", cell: ({ from, to }) => `${from} -> ${to}` },
  { title: "WAY HOME", cell: ({ link }) => link },
  inMs("ROUND TRIP", "roundTripMs"),
  { title: "DISK SENT", align: "right", cell: ({ diskBytesSent }) => formatSize(diskBytesSent) },
  inMs("DOWNTIME", "downtimeMs"),
  inMs("NO PING", "pingMs"),
  inMs("TCP STALL", "tcpMs"),
  { title: "ERRORS", align: "right", cell: ({ errors }) => `${errors}` },
];

export const LAB = { options: JOURNEY_OPTIONS, run: runJourney };

async function runJourney(args: readonly string[]): Promise<void> {
  const options = { moves: { type: "string", default: "3" }, json: { type: "boolean" } } as const;
  const { values } = parseArgs({ args: [...args], options });
  const count = Number(values.moves);
  if (!Number.isInteger(count) || count < 1) throw new Error("--moves takes a number from 1 on");
  if (process.getuid?.() !== 0) throw new Error("the journey needs root, for its network namespaces");
  const { image } = await guestParts(say);
  await unpackLibvirt("12");
  say("building three sites behind NAT, 40 ms apart, and the public host hub");
  const lab = await LibvirtSites.start({
    publicHosts: ["hub"],
    sites: {
      a: { router: "keep", hosts: ["home", "client"] },
      b: { router: "keep", hosts: ["branch"] },
      c: { router: "random", hosts: ["mobile"] },
    },
    members: ["hub", ...ROUTE],
    withLibvirt: ROUTE,
    prepare: (sites) => bridgeToLan(sites, "home", "br0"),
  });
  try {
    await type(lab, "home", "network", "create", NETWORK, "--lan", "br0");
    say(`virt-install makes ${GUEST.name} on home, with its card on the bridge ${NETWORK}`);
    await startGuest(lab.libvirt, "home", { image, bridge: NETWORK });
    await verifyGuest(lab.libvirt, "home");
    await type(lab, "home", "create", "--from-libvirt", GUEST.name);
    await type(lab, "home", "plan", GUEST.name);
    const moves = await travel(lab, count);
    process.stdout.write(values.json ? `${JSON.stringify({ moves })}\n` : report(moves));
    const isHomeByChanges = moves.every(({ to, rung }) => to !== "home" || rung === "bitmaps");
    if (!isHomeByChanges) throw new Error("the way home has sent more than the changed blocks");
    if (moves.some(({ errors }) => errors !== 0)) throw new Error("the guest has found errors");
  } finally {
    await lab.stop();
  }
}

async function travel(lab: LibvirtSites, count: number): Promise<Move[]> {
  const client = new Client(lab.cluster.sites.within("client"));
  const moves: Move[] = [];
  try {
    await client.silences(Date.now());
    for (let index = 0; index < count; index += 1) {
      const [from, to] = [ROUTE[index % ROUTE.length]!, ROUTE[(index + 1) % ROUTE.length]!];
      say(`${from}$ sojourn migrate ${GUEST.name} ${to}`);
      const sinceMs = Date.now();
      const { rung, diskBytesSent, downtimeMs } = await lab.cluster
        .host(from)
        .call("migrate", { domain: GUEST.name, to });
      const silences = await client.silences(sinceMs);
      const errors = await verifyGuest(lab.libvirt, to);
      const [network] = await lab.cluster.host(to).call("networks", {});
      const home = network?.links.find(({ hostName }) => hostName === "home");
      const link = home === undefined ? "in the LAN" : linkWords(home).replace("home ", "");
      moves.push({ from, to, link, rung, diskBytesSent, downtimeMs, ...silences, errors });
      say(
        `  paused for ${Math.round(downtimeMs)} ms; the client's connection stalled for ${Math.round(silences.tcpMs)} ms`,
      );
    }
    return moves;
  } finally {
    client.stop();
  }
}

function report(moves: readonly Move[]): string {
  // Even without a pause, one interval passes between two answers.
  const brief = moves.filter(({ pingMs, downtimeMs, roundTripMs }, index) => {
    const longerMs = Math.max(roundTripMs, moves[index - 1]?.roundTripMs ?? 0);
    return pingMs - ASK_EVERY_MS <= downtimeMs + 3 * longerMs;
  });
  return (
    `\n${formatTable(COLUMNS, moves)}\nThe client's TCP connection has survived all ${moves.length} moves. ` +
    `In ${brief.length} of them, its pings went unanswered for at most the downtime and three round trips.\n`
  );
}

async function type(lab: LibvirtSites, host: string, ...words: readonly string[]): Promise<void> {
  say(`${host}$ sojourn ${words.join(" ")}`);
  say(await lab.sojourn(host, ...words));
}

function say(text: string): void {
  process.stderr.write(`${text}\n`);
}
