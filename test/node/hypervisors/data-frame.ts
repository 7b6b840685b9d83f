import { frameHead } from "../../../node/hypervisors/stream-frames.ts";

export function dataFrame(data: Uint8Array): Buffer {
  return Buffer.concat([frameHead("data", data.length), data]);
}
