/** Changes the cluster in a data folder while no daemon runs: for `init` and `join`. */

import { allowedHostsFile, clusterFile, keyFile } from "../../config/data-folder.ts";
import { listenMultiaddrs, parseListen } from "../../config/listen.ts";
import { namedHost } from "../../contract/named-host.ts";
import { HOST_COMMANDS } from "../../contract/schemas/commands.ts";
import { systemClock } from "../../system/clock.ts";
import { NO_LOG } from "../../system/log.ts";
import { type Identity, loadOrCreateIdentity } from "../../transport/identity.ts";
import { AllowedHosts } from "./allowed-hosts.ts";
import { Cluster, type Described } from "./cluster.ts";
import { requestMembership } from "./join.ts";
import { reachable } from "./reachable.ts";
import { parseToken } from "./token.ts";

type Listening = { listen: string; announce?: readonly string[] };
export type LocalHost = {
  dataDir: string;
  identity: Identity;
  name: string;
  control: Listening;
  data: Listening;
};

/** `namesakes`: the ids of other members that have this host's name. */
export type LocalCluster = { cluster: string; members: number; namesakes: readonly string[] };

/**
 * Creates a cluster with this host alone, unless it has one. Throws CLUSTER_FILE_EXPOSED,
 * CLUSTER_FILE_CORRUPT.
 */
export async function createLocalCluster(host: LocalHost): Promise<LocalCluster> {
  const cluster = await load(host);
  await cluster.create(describe(host));
  return summary(cluster);
}

/** Checks that the text of an invitation is complete, without using the invitation. Throws TOKEN_INVALID. */
export function readToken(text: string): void {
  parseToken(text);
}

export function isToken(text: string): boolean {
  try {
    parseToken(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Joins the token's cluster. Throws TOKEN_INVALID, CLUSTER_ALREADY, JOIN_REFUSED, PEER_UNREACHABLE,
 * CLUSTER_FILE_….
 */
export async function joinLocally(
  host: LocalHost,
  text: string,
  { adminBy }: { adminBy?: string } = {},
): Promise<LocalCluster> {
  const token = parseToken(text);
  const cluster = await load(host);
  cluster.refuseJoining(token.cluster);
  const { identity } = host;
  const membership = await requestMembership(token, {
    identity,
    log: NO_LOG,
    described: describe(host),
    asksAdmin: adminBy !== undefined,
  });
  await cluster.adopt(membership, token);
  if (adminBy !== undefined)
    await new AllowedHosts(allowedHostsFile(host.dataDir), NO_LOG).allowAdmin(token.inviter, adminBy);
  return summary(cluster);
}

/** Allows a member to run commands on this host, while no daemon runs. Throws HOST_UNKNOWN, HOST_AMBIGUOUS. */
export async function allowLocally(
  dataDir: string,
  { host: query, by }: { host: string; by: string },
): Promise<void> {
  const identity = await loadOrCreateIdentity(keyFile(dataDir));
  const members = (await load({ dataDir, identity })).members();
  const { host } = namedHost(
    members.map((member) => ({ host: member.host, hostName: member.name })),
    query,
  );
  const allowed = new AllowedHosts(allowedHostsFile(dataDir), NO_LOG);
  const since = new Date(systemClock.wallMs()).toISOString();
  const before = allowed.all().find((row) => row.host === host)?.commands ?? [];
  await allowed.allow({ host, commands: [...new Set([...HOST_COMMANDS, ...before])], since, by });
}

function load({ dataDir, identity }: Pick<LocalHost, "dataDir" | "identity">): Promise<Cluster> {
  return Cluster.load({ file: clusterFile(dataDir), identity, clock: systemClock, log: NO_LOG });
}

/**
 * Describes this host for the member list. Uses the addresses in the configuration. When the daemon listens, it adds
 * those that are known only then.
 */
function describe({ name, control, data }: LocalHost): Described {
  return { name, addresses: { control: reachable(addressOf(control)), data: reachable(addressOf(data)) } };
}

function addressOf({ listen, announce }: Listening): readonly string[] {
  if (announce !== undefined) return announce;
  const { host, port } = parseListen(listen) ?? { host: "::", port: 0 };
  return port === 0 || host === "0.0.0.0" || host === "::" ? [] : listenMultiaddrs(listen);
}

function summary(cluster: Cluster): LocalCluster {
  const members = cluster.members();
  const own = members.find(({ host }) => host === cluster.self)?.name;
  const namesakes = members.filter(({ host, name }) => host !== cluster.self && name === own);
  return { cluster: cluster.id!, members: members.length, namesakes: namesakes.map(({ host }) => host) };
}
