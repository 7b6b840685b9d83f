import { afterEach, expect, it } from "vitest";
import { LinkProxy } from "../../../testnet/harness/link-proxy.ts";
import { Hosts } from "./hosts.ts";

const hosts = new Hosts();
afterEach(() => hosts.stop());

it("a channel that is opened early takes frames before the peer has answered", async () => {
  const [a, b] = [await hosts.start(), await hosts.start()];
  const arrived = Promise.withResolvers<Uint8Array>();
  await b.handle("/x/1", async (channel) => {
    for await (const frame of channel.frames()) arrived.resolve(frame);
  });
  const link = new LinkProxy({ targetPort: Number(b.addresses()[0]!.split("/")[4]) });
  await link.start();
  try {
    const connection = await a.dial(`/ip4/127.0.0.1/tcp/${link.port}/p2p/${b.self}`);
    link.stall();
    const channel = await connection.openEarly("/x/1");
    await channel.send(Uint8Array.of(1, 2, 3));
    await link.heal();
    expect(await arrived.promise).toEqual(Uint8Array.of(1, 2, 3));
  } finally {
    await link.stop();
  }
});
