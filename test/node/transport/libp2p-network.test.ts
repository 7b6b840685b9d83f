import { STREAM_WINDOW_SIZE } from "../../../node/transport/libp2p-network.ts";
import { WINDOW_BYTES } from "../../../node/transport/pipeline/flow.ts";
import { networkContract } from "../../contract/network.contract.ts";
import { Hosts } from "./hosts.ts";

for (const [kind, options, windowBytes] of [
  ["control", { role: "control" }, STREAM_WINDOW_SIZE],
  ["data", { role: "data" }, WINDOW_BYTES],
  ["data without pipelines", { role: "data", hasPipelines: false }, STREAM_WINDOW_SIZE],
] as const)
  networkContract(`Libp2pNetwork as ${kind}`, async () => {
    const hosts = new Hosts();
    return {
      // How much can be sent while the other side does not read. This is the sum of three parts: one window (what a
      // sender may send before the receiver asks for more), what the receiver holds before it pauses, and the frame
      // that was sent only in part.
      aheadSizeMax: windowBytes + (2 << 20) + (512 << 10),
      host: ({ frameSizeMax = 2 << 20 } = {}) => hosts.start({ ...options, channel: { frameSizeMax } }),
      severable: async (host) => {
        const relay = await hosts.relay(host);
        return { address: relay.address, sever: () => relay.sever() };
      },
      stop: () => hosts.stop(),
    };
  });
