/** Tests what a user reads when his host cannot join a cluster. */

import { expect, test } from "vitest";
import { joinFailure, whyUnreachable } from "../../../../node/control/cluster/join-failure.ts";
import { NetworkError } from "../../../../node/transport/errors.ts";

test.each([
  [
    "/ip4/127.0.0.1/tcp/4701",
    ["IPv4"],
    "the host that made it had no network then",
    "`sojourn invite` there again",
  ],
  ["/ip4/10.0.0.5/tcp/4701", [], "this host has no network address", "connect this host to the network"],
  [
    "/ip4/10.0.0.5/tcp/4701",
    ["IPv6"],
    "this host has only IPv6 addresses",
    "give the other host an IPv6 address",
  ],
  ["/ip6/fd00::5/tcp/4701", ["IPv4"], "the token names only fd00::5", "give the other host an IPv4 address"],
] as const)("a token for %s is explained to a host with %j", (address, here, reason, remedy) => {
  const why = whyUnreachable([address], new Set(here));
  expect(why?.reason).toContain(reason);
  expect(why?.remedy).toContain(remedy);
});

test("if a common kind of address exists, the message names the address, and what to do if the host has moved", () => {
  expect(whyUnreachable(["/ip4/10.0.0.5/tcp/1", "/ip6/fd00::5/tcp/1"], new Set(["IPv6"]))).toBeUndefined();
  expect(whyUnreachable(["/dns4/alpha.example.org/tcp/1"], new Set(["IPv6"]))).toBeUndefined();
});

test("an expired token of a host whose clock was not set says so", () => {
  const cause = new NetworkError({ code: "NETWORK_REFUSED", address: "/ip4/10.0.0.5/tcp/1", reason: "no" });
  const token = { inviter: "12D3KooW", addresses: ["/ip4/10.0.0.5/tcp/1"] };
  const messages = [3_600_000, Date.UTC(2026, 0, 1)].map(
    (expiresAtMs) => (joinFailure(cause, { ...token, expiresAtMs }) as Error).message,
  );
  expect(messages.map((message) => message.includes("before its clock had ever been set"))).toEqual([
    true,
    false,
  ]);
});

test("a token for this machine does not hide why the attempt has failed", () => {
  const token = { inviter: "12D3KooW", addresses: ["/ip4/127.0.0.1/tcp/1"], expiresAtMs: 0 };
  expect((joinFailure(new Error("no answer in time"), token) as Error).message).toContain(
    "no answer in time",
  );
});
