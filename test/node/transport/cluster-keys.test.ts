import { randomBytes } from "node:crypto";
import { expect, test } from "vitest";
import { systemClock } from "../../../node/system/clock.ts";
import {
  type AdmissionSnapshot,
  ClusterKeys,
  SECRETS_PROTOCOL,
} from "../../../node/transport/cluster-keys.ts";
import { keyIdOf } from "../../../node/transport/key-ring.ts";

test("thousands of used invitations do not make a host forget the cluster's secret", () => {
  const secret = randomBytes(32);
  const snapshot: AdmissionSnapshot = {
    members: ["beta"],
    addresses: ["/ip4/192.0.2.1/tcp/4701", "/dns4/beta.example/tcp/4701"],
    revoked: [],
    secrets: [{ epoch: 1, othersEndAtMs: 0, secret }],
    invitations: [],
  };
  const keys = new ClusterKeys(systemClock, snapshot);
  const ofMembers = keys.find(keyIdOf(secret))!;
  const found = Array.from({ length: 3000 }, () => {
    const invitation = { secret: randomBytes(32), expiresAtMs: Number.MAX_SAFE_INTEGER, usesLeft: 1 };
    keys.update({ ...snapshot, invitations: [invitation] });
    return keys.find(keyIdOf(invitation.secret))!;
  });
  // The members' key must still be the same object, although 3000 invitations were made since. Each connection refers
  // to the object of its key, and would be cut if there were a new one.
  expect(keys.refusal("beta", ofMembers)).toBeUndefined();
  expect(keys.isMemberKey(ofMembers)).toBe(true);
  expect(["192.0.2.1", "192.0.2.2"].map((source) => keys.isMemberAt(source))).toEqual([true, false]);
  // The key of the newest invitation must still be valid, because a host that has just joined with it may still be
  // reading the answer. The key of the oldest invitation has been forgotten.
  expect(keys.refusal("guest", found.at(-1)!)).toBeUndefined();
  expect(keys.refusal("guest", found[0]!)).toBe("a key of another cluster");
});

const SECRETS = Array.from({ length: 8 }, (_, index) => ({
  epoch: index + 1,
  othersEndAtMs: Number.MAX_SAFE_INTEGER,
  secret: randomBytes(32),
}));
const THREE: AdmissionSnapshot = {
  members: ["alpha", "beta", "gamma"],
  addresses: [],
  revoked: [],
  secrets: SECRETS.slice(0, 1),
  invitations: [],
};

test("an exclusion key admits no host, and only a member's word counts", () => {
  const alpha = new ClusterKeys(systemClock, THREE, "alpha");
  const beta = new ClusterKeys(systemClock, THREE, "beta");
  const offered = alpha.offer("beta")[0]!;
  expect(beta.find(offered.id)).toBeUndefined();
  beta.update({ ...THREE, members: ["beta", "gamma"], excluded: ["alpha"] });
  const key = beta.find(offered.id)!;
  for (const host of ["alpha", "gamma", "stranger"])
    expect(beta.refusal(host, key)).toBe("not a member of the cluster");
  expect([key.allows(SECRETS_PROTOCOL), offered.allows(SECRETS_PROTOCOL)]).toEqual([false, false]);
  beta.noteHandshake("gamma", key);
  expect(beta.isExcluded()).toBe(false);

  alpha.noteHandshake("beta", offered);
  expect(alpha.isExcluded()).toBe(true);
  alpha.update({ ...THREE, members: ["alpha", "gamma"], excluded: ["beta"] });
  expect(alpha.isExcluded()).toBe(false);
  alpha.update({ ...THREE, members: ["gamma"], excluded: ["alpha", "beta"] });
  expect(alpha.isExcluded()).toBe(true);
});

test("an exclusion key takes no valid secret's place in a dial", () => {
  const keys = new ClusterKeys(systemClock, { ...THREE, secrets: SECRETS }, "alpha");
  expect(keys.offer("beta").map((key) => keys.isMemberKey(key))).toEqual(Array(8).fill(true));
});
