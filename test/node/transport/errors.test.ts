import { expect, test } from "vitest";
import { NetworkError, type NetworkErrorDetail } from "../../../node/transport/errors.ts";

const address = "/ip4/10.0.0.5/tcp/4701/p2p/12D3KooWBeta";

const SENTENCES: [detail: NetworkErrorDetail, sentence: string][] = [
  [
    {
      code: "NETWORK_UNREACHABLE",
      address,
      reason: "connection error 10.0.0.5:4701: connect ECONNREFUSED 10.0.0.5:4701",
    },
    "no host answers at 10.0.0.5:4701: connection refused",
  ],
  [
    { code: "NETWORK_UNREACHABLE", address, reason: "no answer within 5000 ms" },
    "no host answers at 10.0.0.5:4701: no answer within 5000 ms",
  ],
  [
    { code: "NETWORK_UNREACHABLE", address: "/p2p/12D3KooWBeta", reason: "it has no address" },
    "it has no address",
  ],
  [
    { code: "NETWORK_LISTEN_FAILED", addresses: "/ip6/::1/tcp/4701", reason: "EADDRNOTAVAIL" },
    "this host cannot listen on [::1]:4701: this host does not have that address",
  ],
  [{ code: "NETWORK_WRONG_PEER", address }, "another host answers at 10.0.0.5:4701, not the expected one"],
];

test.each(SENTENCES)("a network error is described to operators as: $1", (detail, sentence) => {
  expect(new NetworkError(detail)).toMatchObject({ code: detail.code, message: sentence });
});
