/** The console or the log of a guest on another host, as a stream. */

import { randomUUID } from "node:crypto";
import { Duplex } from "node:stream";
import type { Api } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";

const WRITE_BYTES_MAX = 64 << 10;

/** `ended` settles when the other host has closed the stream. It rejects if the stream has not ended well. */
export type FarStream = { stream: Duplex; ended: Promise<unknown> };

export async function openFarStream(
  client: ControlClient,
  method: "logs" | "console",
  params: Omit<Api["logs"]["params"], "id">,
): Promise<FarStream> {
  const id = randomUUID();
  const opened = Promise.withResolvers<unknown>();
  let onHost: string | undefined;
  const onForwarded = ({ host }: { host: string }): void => {
    onHost = host;
  };
  const ended = client.call(method, { ...params, id }, { onEvent: opened.resolve, onForwarded });
  ended.catch(opened.reject);
  await opened.promise;
  let [readBytes, writtenBytes] = [0, 0];
  const write = async (bytes: Buffer): Promise<void> => {
    for (let at = 0; at < bytes.length; at += WRITE_BYTES_MAX) {
      const part = bytes.subarray(at, at + WRITE_BYTES_MAX);
      await client.call(
        "write-stream",
        { id, offset: writtenBytes, data: part.toString("base64") },
        { onHost },
      );
      writtenBytes += part.length;
    }
  };
  const stream: Duplex = new Duplex({
    allowHalfOpen: false,
    read: () =>
      void client.call("read-stream", { id, offset: readBytes }, { onHost }).then(
        ({ data }) => {
          const bytes = data === undefined ? null : Buffer.from(data, "base64");
          readBytes += bytes?.length ?? 0;
          stream.push(bytes);
        },
        (error: Error) => stream.destroy(error),
      ),
    // Keys that are typed while a call is under way travel together.
    writev: (chunks, done) =>
      void write(Buffer.concat(chunks.map(({ chunk }) => chunk))).then(() => done(), done),
    final: (done) =>
      void client.call("write-stream", { id, offset: writtenBytes }, { onHost }).then(() => done(), done),
  });
  ended.catch((error: Error) => stream.destroy(error));
  return { stream, ended };
}
