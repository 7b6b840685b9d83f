import { streamPair } from "@libp2p/utils";
import { describe, expect, it } from "vitest";
import { RpcBudget, type RpcLimits } from "../../../node/transport/rpc-budget.ts";

const LIMITS: RpcLimits = {
  rpcSizeMax: 1000,
  burst: { rpcs: 10, bytes: 10_000 },
  perSecond: { rpcs: 2, bytes: 1000 },
  floodAfterMs: 5000,
};

function budgetAt(limits = LIMITS) {
  const clock = { nowMs: 0 };
  return { clock, budget: new RpcBudget(limits, () => clock.nowMs) };
}

describe("budget for gossip messages", () => {
  it("the gossip budget allows a burst, and above it returns how long to pause", () => {
    const { clock, budget } = budgetAt();
    expect(budget.take({ rpcs: 10, bytes: 100 })).toBe(0);
    expect(budget.take({ rpcs: 4, bytes: 0 })).toBe(2000);
    clock.nowMs += 2000;
    expect(budget.take({ rpcs: 0, bytes: 0 })).toBe(0);
    expect(budget.take({ rpcs: 1, bytes: 0 })).toBe(500);
  });

  it("the gossip budget also limits octets, and an idle time never saves up more than one burst", () => {
    const { clock, budget } = budgetAt();
    clock.nowMs += 3_600_000;
    expect(budget.take({ rpcs: 1, bytes: 10_000 })).toBe(0);
    expect(budget.take({ rpcs: 0, bytes: 500 })).toBe(500);
  });
});

type Seen = { oversized: number[]; floods: number; pauses: number };

async function governed(limits = LIMITS) {
  const { clock, budget } = budgetAt(limits);
  const [sender, receiver] = await streamPair();
  const seen: Seen = { oversized: [], floods: 0, pauses: 0 };
  let received = 0;
  let wake = (): void => {};
  budget.govern(receiver, {
    onOversized: (sizeBytes) => seen.oversized.push(sizeBytes),
    onFlood: () => {
      seen.floods += 1;
    },
  });
  for (const way of ["pause", "resume"] as const) {
    const original = receiver[way].bind(receiver);
    receiver[way] = () => {
      original();
      if (way === "pause") seen.pauses += 1;
      wake();
    };
  }
  receiver.addEventListener("message", ({ data }) => {
    received += data.byteLength;
    wake();
  });
  const until = async (isSo: () => boolean): Promise<void> => {
    while (!isSo()) {
      await new Promise<void>((resolve) => {
        wake = resolve;
      });
    }
  };
  return { clock, sender, receiver, seen, until, received: () => received };
}

/** Makes a message: its length in two octets (a varint), and as many octets of content. */
function rpc(sizeBytes: number): Uint8Array {
  return Uint8Array.from([0x80 | (sizeBytes & 0x7f), sizeBytes >> 7, ...new Uint8Array(sizeBytes)]);
}

describe("when a stream has a budget", () => {
  it("gossip messages within the limits pass without a pause, in whatever pieces they arrive", async () => {
    const { sender, seen, until, received } = await governed();
    const encoded = Uint8Array.from([...rpc(1000), ...rpc(300), ...rpc(128)]);
    for (let at = 0; at < encoded.length; at += 7) sender.send(encoded.subarray(at, at + 7));
    await until(() => received() === encoded.length);
    expect(seen).toEqual({ oversized: [], floods: 0, pauses: 0 });
  });

  it("a gossip message over the size limit is reported as soon as its length arrives", async () => {
    const { sender, seen, until } = await governed();
    sender.send(Uint8Array.from([...rpc(200), 0xff, 0xff, 0xff, 0xff, 0x0f]));
    await until(() => seen.oversized.length > 0);
    expect(seen.oversized).toEqual([0xffff_ffff]);
  });

  it("a gossip stream above its budget is paused, and reported as a flood if it stays above it", async () => {
    const { clock, sender, receiver, seen, until } = await governed({
      ...LIMITS,
      burst: { rpcs: 10, bytes: 0 },
      perSecond: { rpcs: 1000, bytes: 1_000_000 },
      floodAfterMs: 1,
    });
    sender.send(rpc(900));
    await until(() => seen.pauses === 1);
    expect(seen.floods).toBe(0);
    await until(() => receiver.readStatus === "readable");
    // At 1 MB per second, each message uses up 0.9 ms. After only 0.5 ms, the second message brings the total to 1.3
    // ms, which is above the limit of 1 ms and counts as a flood.
    clock.nowMs += 0.5;
    sender.send(rpc(900));
    await until(() => seen.pauses === 2);
    expect(seen).toEqual({ oversized: [], floods: 1, pauses: 2 });
  });
});
