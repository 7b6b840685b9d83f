/**
 * Tests clusters that follow an operator's key, over real networks. A thief who has a host's data folder must not be
 * able to admit or revoke hosts.
 */

import { join } from "node:path";
import { afterEach, expect, test } from "vitest";
import { createOperatorKey, OperatorKey } from "../../../../node/control/cluster/operator-signing.ts";
import type { Connection } from "../../../../node/transport/network.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { ClusterNode, changed } from "./hosts.ts";

const nodes: ClusterNode[] = [];
afterEach(async () => {
  await Promise.all(nodes.splice(0).map((node) => node.remove()));
});

async function start(name: string, folder?: string): Promise<ClusterNode> {
  const node = await ClusterNode.start(name, folder);
  nodes.push(node);
  return node;
}

async function cluster(...others: string[]): Promise<ClusterNode[]> {
  const founder = await start("alpha");
  await founder.cluster.create(founder.described());
  const all = [founder];
  for (const name of others) {
    const node = await start(name);
    await node.join(await founder.invite());
    all.push(node);
  }
  for (const node of all.slice(1)) await dial(node, founder);
  return all;
}

function dial(from: ClusterNode, to: ClusterNode): Promise<Connection> {
  return from.network.dial(to.network.addresses()[0]!);
}

function names(node: ClusterNode): string[] {
  return node.cluster
    .members()
    .map(({ name }) => name)
    .sort();
}

function keyIn({ folder }: ClusterNode, name = "operator.pem", passphrase = "tulip"): OperatorKey {
  const file = join(folder, name);
  createOperatorKey(file, passphrase);
  return new OperatorKey(file, passphrase);
}

type Kind = "allow" | "revoke";

function signed(key: OperatorKey, kind: Kind, at: ClusterNode, hosts: readonly string[]): Uint8Array[] {
  return key.sign(kind, at.cluster.id!, hosts).map((text) => new Uint8Array(Buffer.from(text, "base64")));
}

async function setKey(key: OperatorKey, at: ClusterNode): Promise<void> {
  const hosts = at.cluster.members().map(({ host }) => host);
  expect(await at.cluster.operate(signed(key, "allow", at, hosts), {})).toEqual({ refused: [] });
}

test("a thief with a member's data folder can admit and revoke no host if the cluster has an operator's key", async () => {
  const [alpha, beta, gamma] = (await cluster("beta", "gamma")) as [ClusterNode, ClusterNode, ClusterNode];
  const key = keyIn(alpha);
  await setKey(key, alpha);
  await Promise.all(
    [beta, gamma].map((node) => changed(node, () => node.cluster.operator()?.key === key.id)),
  );
  // The thief's program ignores the rule that only the operator's key may admit and revoke. It signs with the stolen
  // key of a host.
  const rogue = await start("rogue");
  const thief = await beta.statementsAsThief({ admit: rogue, revoke: gamma });
  await alpha.cluster.learnStatements(thief, { from: beta.id, by: "comparison" });
  expect(names(alpha)).toEqual(["alpha", "beta", "gamma"]);
  expect(alpha.cluster.admission().members).not.toContain(rogue.id);
  expect(
    alpha.cluster
      .list()!
      .unconfirmed()
      .map(({ host }) => host),
  ).toEqual([rogue.id]);
  expect((await dial(gamma, alpha)).peer).toBe(alpha.id);
});

test("a host can join only after the operator has allowed it, and then follows the operator's key, too", async () => {
  const [alpha] = (await cluster()) as [ClusterNode];
  const key = keyIn(alpha);
  await setKey(key, alpha);
  const beta = await start("beta");
  const token = await alpha.invite();
  await expect(beta.join(token)).rejects.toMatchObject({
    code: "JOIN_REFUSED",
    message: expect.stringContaining(`--allow ${beta.id}`),
  });
  await alpha.cluster.operate(signed(key, "allow", alpha, [beta.id]), {});
  await beta.join(token);
  expect(names(beta)).toEqual(["alpha", "beta"]);
  expect(beta.cluster.operator()?.key).toBe(key.id);
  await beta.stop();
  const again = await start("beta", beta.folder);
  expect(again.cluster.operator()?.key).toBe(key.id);
  expect(names(again)).toEqual(["alpha", "beta"]);
});

test("a revocation needs the operator's signature for that host, and then every member follows it", async () => {
  const [alpha, beta, gamma] = (await cluster("beta", "gamma")) as [ClusterNode, ClusterNode, ClusterNode];
  const key = keyIn(alpha);
  await setKey(key, alpha);
  await changed(gamma, () => gamma.cluster.operator() !== undefined);
  const options = { reason: "stolen", withAdmitted: false };
  await expect(alpha.cluster.revoke(beta.id, options)).rejects.toMatchObject({ code: "OPERATOR_KEY_NEEDED" });
  const other = keyIn(alpha, "other.pem");
  const wrong = { ...options, signed: signed(other, "revoke", alpha, [beta.id]) };
  await expect(alpha.cluster.revoke(beta.id, wrong)).rejects.toMatchObject({ code: "OPERATOR_KEY_OTHER" });
  const about = { ...options, signed: signed(key, "revoke", alpha, [gamma.id]) };
  await expect(alpha.cluster.revoke(beta.id, about)).rejects.toMatchObject({ code: "OPERATOR_KEY_NEEDED" });
  expect(names(alpha)).toEqual(["alpha", "beta", "gamma"]);
  await alpha.cluster.revoke(beta.id, { ...options, signed: signed(key, "revoke", alpha, [beta.id]) });
  await Promise.all([alpha, gamma].map((node) => changed(node, () => names(node).join() === "alpha,gamma")));
  expect(alpha.cluster.list()!.revoked().get(beta.id)).toMatchObject({ reason: "stolen" });
});

test("two operator's keys that are set at once do not split the cluster, and a key can be replaced", async () => {
  const [alpha, beta] = (await cluster("beta")) as [ClusterNode, ClusterNode];
  await Promise.all([...alpha.network.connections()].map((connection) => connection.close()));
  const [one, other] = [keyIn(alpha), keyIn(beta)];
  await setKey(one, alpha);
  await setKey(other, beta);
  await dial(beta, alpha);
  const isNamed = (node: ClusterNode): boolean => {
    return node.lines.some((line) => line.includes("another operator's key"));
  };
  await until("a refused statement in a log", () => isNamed(alpha) || isNamed(beta) || undefined);
  expect([alpha, beta].map((node) => node.cluster.operator()?.key)).toEqual([one.id, other.id]);
  expect([alpha, beta].map(names)).toEqual([
    ["alpha", "beta"],
    ["alpha", "beta"],
  ]);
  const hosts = [alpha.id, beta.id];
  await beta.cluster.operate(signed(one, "allow", beta, hosts), { replace: true });
  expect(beta.cluster.operator()?.key).toBe(one.id);
});
