/** Tests who is a member of a cluster in which an operator's key decides that. */

import { beforeAll, expect, test } from "vitest";
import { statementCrypto } from "../../node/transport/signing.ts";
import type { MemberList } from "../../protocol/members/member-list.ts";
import { encodeOperatorBody, OperatorList, type OperatorStatement } from "../../protocol/members/operator.ts";
import { SEED, seeded, shuffled } from "../seeded.ts";
import { makeHosts, Speaker, type TestHost } from "./members-hosts.ts";

const seed = SEED;
let hosts: TestHost[];
let operator: TestHost;
let speaker: Speaker;
beforeAll(async () => {
  const all = await makeHosts(9);
  [operator, ...hosts] = all as [TestHost, ...TestHost[]];
  speaker = await Speaker.found(hosts[0]!);
});

async function say(
  kind: OperatorStatement["kind"],
  about: readonly TestHost[],
  { by = operator, cluster = speaker.cluster } = {},
): Promise<Uint8Array> {
  const body = encodeOperatorBody({ kind, cluster, key: by.id, hosts: about.map(({ id }) => id).sort() });
  return new Uint8Array(Buffer.concat([body, await by.key.sign(body)]));
}

function listOf(statements: readonly Uint8Array[]): OperatorList {
  const list = new OperatorList({ cluster: speaker.cluster, key: operator.id }, statementCrypto);
  expect(list.add(statements).refused).toEqual([]);
  return list;
}

function following(list: MemberList, statements: readonly Uint8Array[]): string[] {
  list.follow(listOf(statements));
  return [...list.members().keys()];
}

test("in a cluster with an operator's key, only the operator admits and revokes hosts", async () => {
  const [a, b, c, rogue] = hosts as [TestHost, TestHost, TestHost, TestHost];
  const list = speaker.list([await speaker.admit(a, b), await speaker.admit(a, c)]);
  const allowed = await say("allow", [a, b, c]);
  expect(following(list, [allowed])).toEqual([a, b, c].map(({ id }) => id).sort());
  // An attacker who has b's key admits a host and revokes c. Neither has an effect.
  list.add([(await speaker.admit(b, rogue)).bytes, (await speaker.revoke(b, c)).bytes]);
  expect([...list.members().keys()]).toEqual([a, b, c].map(({ id }) => id).sort());
  expect(list.revocationOf(c.id)).toBeUndefined();
  expect(list.unconfirmed().map(({ host }) => host)).toEqual([rogue.id]);
  expect(following(list, [allowed, await say("revoke", [b])])).toEqual([a, c].map(({ id }) => id).sort());
  expect(list.revoked().get(b.id)).toMatchObject({ by: operator.id });
  // A revoked host stays revoked, even if the operator allows it later.
  expect(following(list, [await say("revoke", [b]), allowed, await say("allow", [b])])).not.toContain(b.id);
});

test(`the members are the hosts that the operator allows, in any order of the statements (SEED=${seed})`, async () => {
  const random = seeded(seed);
  for (let round = 0; round < 40; round++) {
    const some = (part: number): TestHost[] => hosts.filter(() => random() < part);
    const [allowed, revoked] = [some(0.7), some(0.3)];
    const said = [
      ...(await Promise.all(allowed.map((host) => say("allow", [host])))),
      ...(await Promise.all(revoked.map((host) => say("revoke", [host])))),
    ];
    // One member has admitted every host, and another member revokes some of them. Neither decides who is a member,
    // because only the operator's key does.
    const admissions = await Promise.all(hosts.slice(1).map((host) => speaker.admit(hosts[0]!, host)));
    const unwanted = some(0.5);
    const quarrel = await Promise.all(unwanted.map((host) => speaker.revoke(hosts[1]!, host)));
    const expected = allowed.filter((host) => !revoked.includes(host)).map(({ id }) => id);
    for (let order = 0; order < 3; order++) {
      const list = speaker.list(shuffled([...admissions, ...quarrel], random));
      expect(following(list, shuffled(said, random))).toEqual(expected.sort());
      const out = [...revoked, ...unwanted].filter(({ id }) => !expected.includes(id));
      expect(new Set(list.revoked().keys())).toEqual(new Set(out.map(({ id }) => id)));
    }
  }
});

test(`an operator statement of another key or cluster, or a changed one, is refused (SEED=${seed})`, async () => {
  const random = seeded(seed + 1);
  const [a, b] = hosts as [TestHost, TestHost];
  const good = await say("allow", [a, b]);
  const changed = Array.from({ length: 200 }, () => {
    const copy = good.slice();
    copy[Math.floor(random() * copy.length)]! ^= 1 << Math.floor(random() * 8);
    return copy;
  });
  const bad = [
    ...changed,
    await say("allow", [a], { by: b }),
    await say("allow", [a], { cluster: "0".repeat(64) }),
    good.subarray(1),
    new Uint8Array(0),
    new Uint8Array(70),
  ];
  const list = listOf([]);
  expect(list.add(bad)).toMatchObject({ added: 0, refused: { length: bad.length } });
  expect(list.add([good, good])).toEqual({ added: 1, refused: [] });
  expect(hosts.filter(({ id }) => list.allows(id))).toEqual([a, b]);
});
