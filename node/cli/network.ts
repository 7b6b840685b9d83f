/** `sojourn network`: creates, changes, lists and removes the networks on which VMs keep their addresses. */

import { type Command, InvalidArgumentError } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { FixedAddress, ForwardedPort, NetworkRemoved, NetworkRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { exitWords, fixedNotes, linkWords, portWords, problemWords } from "../contract/network-words.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { type Column, printable, UsageError } from "./output.ts";

type Given = {
  lan?: string;
  hosts?: string[];
  subnet?: string;
  force?: boolean;
  vm?: string;
  ip?: string;
  port?: ForwardedPort[];
};

/** The options that each action takes. */
const ACTIONS = {
  create: ["lan", "hosts", "subnet"],
  attach: ["lan", "hosts", "force"],
  detach: ["force"],
  remove: ["force"],
  reserve: ["vm", "ip"],
  forward: ["vm", "ip", "port"],
  release: ["vm", "port"],
  list: [],
} as const satisfies Record<string, readonly (keyof Given)[]>;
type Action = keyof typeof ACTIONS;
const ACTION_WORDS = "create, attach, detach, remove, reserve, forward, release or list";

const COLUMNS: readonly Column<NetworkRow>[] = [
  { title: "NETWORK", cell: ({ name }) => name },
  { title: "LAN OR GATEWAY", cell: exitWords },
  { title: "VMS", align: "right", cell: ({ domains }) => String(domains) },
  {
    title: "HOSTS",
    rank: 1,
    cell: ({ isLimited, hosts }) => (isLimited ? hosts.map(({ hostName }) => hostName).join(", ") : "all"),
  },
  { title: "LINKS", cell: ({ links }) => links.map(linkWords).join(", ") || "-" },
];

const FIXED_COLUMNS: readonly Column<FixedAddress & { network: string }>[] = [
  { title: "NETWORK", cell: ({ network }) => network },
  { title: "VM", cell: ({ name }) => name },
  { title: "FIXED ADDRESS", cell: ({ address }) => address },
  { title: "FORWARDED PORTS", cell: ({ ports }) => portWords(ports) || "-" },
];

export function addNetwork(program: Command): void {
  addApiCommand(program, "network", {
    summary:
      "manage networks: bridges of one name on all hosts, on which VMs keep their addresses when they move",
    example: "sojourn network create office --lan br0",
  })
    .argument("[action]", ACTION_WORDS, "list")
    .argument("[name]", "the network's name, which its bridge has on every host")
    .option(
      "--lan <bridge>",
      "create, attach: tie this host to the LAN at its bridge; without, create makes a gateway",
    )
    .option(
      "--hosts <hosts>",
      "create: only these hosts and this one, with commas between; attach: let them in",
      hostList,
    )
    .option(
      "--subnet <subnet>",
      "create without --lan: the VMs' addresses (default: a free /24 in 10.0.0.0/8)",
    )
    .option("--force", "attach although the LANs seem to differ; detach or remove although VMs are cut off")
    .option(
      "--vm <vm>",
      "reserve: fix this VM's address; forward: also forward ports to it; release: end that",
    )
    .option("--ip <address>", "reserve, forward: the fixed address (default: the one that the VM has)")
    .option(
      "--port <port>",
      "forward, release: the gateway's port, and the VM's if it differs: 443, 8080:80 or 5353:53/udp; may be repeated",
      portList,
    )
    .action(network);
}

function hostList(text: string, before: string[] = []): string[] {
  const hosts = text
    .split(",")
    .map((host) => host.trim())
    .filter((host) => host !== "");
  if (hosts.length === 0) throw new InvalidArgumentError("It must name hosts, such as beta,gamma.");
  return [...before, ...hosts];
}

function portList(text: string, before: ForwardedPort[] = []): ForwardedPort[] {
  const [, outer, inner = outer, protocol] = /^(\d+)(?::(\d+))?(?:\/(tcp|udp))?$/.exec(text) ?? [];
  const [port, toPort] = [Number(outer), Number(inner)];
  if (![port, toPort].every((each) => each >= 1 && each <= 65_535))
    throw new InvalidArgumentError(
      "It must look like 443, 8080:80 or 5353:53/udp, with ports from 1 to 65535.",
    );
  return [...before, { protocol: protocol === "udp" ? "udp" : "tcp", port, toPort }];
}

async function network(
  word: string,
  name: string | undefined,
  { address, json, ...given }: ApiOptions & Given,
): Promise<void> {
  if (!Object.hasOwn(ACTIONS, word))
    throw new UsageError(`\`sojourn network\` has no action ${word}: use ${ACTION_WORDS}`);
  const action = word as Action;
  const taken: readonly string[] = ACTIONS[action];
  const stray = Object.keys(given).find((option) => !taken.includes(option));
  if (stray !== undefined) throw new UsageError(`network ${action} has no option --${stray}`);
  if ((action === "list") !== (name === undefined))
    throw new UsageError(`network ${action} ${name === undefined ? "needs a" : "takes no"} name`);
  if (taken.includes("vm") && given.vm === undefined) throw new UsageError(`network ${action} needs --vm`);
  if (action === "forward" && given.port === undefined) throw new UsageError("network forward needs --port");
  const options = { ...(address !== undefined && { address }), ...(json && { json }) };
  await withClient(options, (client) => run(client, action, { network: name ?? "", ...given }, options));
}

async function run(
  client: ControlClient,
  action: Action,
  params: Given & { network: string },
  options: ApiOptions,
): Promise<void> {
  if (action === "list") return printResult(options, await client.call("networks", {}), formatNetworks);
  if (action === "remove")
    return printResult(options, await client.call("remove-network", params), formatRemoved);
  if (action === "reserve" || action === "forward" || action === "release") {
    const { vm: domain = "", port: ports, ...rest } = params;
    const method = action === "release" ? "release-address" : "reserve-address";
    const row = await client.call(method, { ...rest, domain, ...(ports && { ports }) });
    const busy = row.fixed?.flatMap((each) => each.ports).filter(({ isBusy }) => isBusy) ?? [];
    if (
      busy.some((each) =>
        ports?.some(({ port, protocol }) => port === each.port && protocol === each.protocol),
      )
    )
      process.exitCode = 1;
    return printResult(options, row, () => formatNetworks([row]));
  }
  const row = await client.call(`${action}-network`, params);
  const next = action === "create" ? `\n${nextStep(row)}\n` : "";
  printResult(options, row, () => `${formatNetworks([row])}${next}`);
}

function nextStep({ name, libvirt }: NetworkRow): string {
  if (libvirt !== undefined)
    return `VMs on libvirt's network ${libvirt} keep their addresses on the hosts that have ${name}`;
  return `VMs with a card on the bridge ${name} keep their addresses; ${toType`sojourn set VM --nic ${name}`} adds one`;
}

function formatNetworks(rows: readonly NetworkRow[]): string {
  if (rows.length === 0) return "there is no network; `sojourn network create NAME --lan BRIDGE` makes one\n";
  const fixed = rows.flatMap(({ name, fixed = [] }) => fixed.map((each) => ({ ...each, network: name })));
  const notes = [...rows.flatMap(problemWords), ...rows.flatMap(fixedNotes)];
  const blocks = [
    formatFittingTable(COLUMNS, rows),
    fixed.length > 0 && formatFittingTable(FIXED_COLUMNS, fixed),
    notes.map((line) => `${printable(line)}\n`).join(""),
  ];
  return blocks.filter(Boolean).join("\n");
}

function formatRemoved({ name, pending }: NetworkRemoved): string {
  const later =
    pending.length === 0 ? "" : `, except on ${pending.join(", ")}, which will follow when it answers`;
  return `${printable(`removed ${name}${later}`)}\n`;
}
