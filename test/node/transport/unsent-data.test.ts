import { execFileSync } from "node:child_process";
import { afterEach, expect, it } from "vitest";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { LinkProxy } from "../../../testnet/harness/link-proxy.ts";
import { until } from "../../../testnet/harness/waiting.ts";
import { Hosts } from "./hosts.ts";

const hosts = new Hosts();
afterEach(() => hosts.stop());

/** Returns how many bytes the system has taken from the sockets that are connected to this port, but not sent. */
function unsentBytes(port: number): number {
  const lines = execFileSync("ss", ["-tinO", "dport", "=", `:${port}`], { encoding: "utf8" });
  return Number(/ notsent:(\d+)/.exec(lines)?.[1] ?? 0);
}

it.runIf(isInstalled("ss"))(
  "the system takes little data from a connection before it can send it",
  async () => {
    const [a, b] = [await hosts.start({ closeTimeoutMs: 100 }), await hosts.start()];
    await b.handle("/x/1", async (channel) => {
      for await (const _ of channel.frames());
    });
    const [, , , , port] = b.addresses()[0]!.split("/");
    const link = new LinkProxy({ targetPort: Number(port) });
    await link.start();
    try {
      const address = `/ip4/127.0.0.1/tcp/${link.port}/p2p/${b.self}`;
      const channel = await (await a.dial(address)).open("/x/1");
      link.stall();
      for (let frame = 0; frame < 4; frame++) channel.send(new Uint8Array(1 << 20)).catch(() => undefined);
      const unsent = await until("data waits", () => unsentBytes(link.port) || undefined);
      expect(unsent).toBeLessThan(512 << 10);
    } finally {
      await link.stop();
    }
  },
);
