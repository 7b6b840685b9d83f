import { randomBytes } from "node:crypto";
import { expect, test } from "vitest";
import { systemClock } from "../../../node/system/clock.ts";
import { type AdmissionSnapshot, ClusterKeys } from "../../../node/transport/cluster-keys.ts";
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
