/**
 * One end of the plainest possible stream for `bench -- stream`: a file is read, sent over one connection, and written on the
 * other side. With `tls` the connection is encrypted, with AES-128 as Sojourn's.
 *
 * `receive FILE tcp|tls` or `send FILE tcp|tls`, started with an IPC channel.
 */

import { once } from "node:events";
import { open } from "node:fs/promises";
import { type AddressInfo, connect, createServer, type Server, type Socket } from "node:net";
import { pipeline } from "node:stream/promises";
import { connect as connectTls, createServer as createTlsServer } from "node:tls";
import { reached, told } from "./ends.ts";

const CHUNK_BYTES = 1 << 20;
/** Both ends run on this machine, and the data is random, so the key need not be secret. */
const KEY = { psk: Buffer.alloc(16, 1), identity: "bench" };
const TLS = { ciphers: "PSK-AES128-GCM-SHA256", maxVersion: "TLSv1.2" } as const;

async function receive(path: string, kind: string): Promise<void> {
  const file = await open(path, "wx");
  const stored = Promise.withResolvers<void>();
  const serve = async (socket: Socket): Promise<void> => {
    // The stream gathers what arrives during a write. A write for each TLS record would cost more than the decryption.
    await pipeline(socket, file.createWriteStream({ highWaterMark: 4 * CHUNK_BYTES }));
    stored.resolve();
  };
  const serving = (socket: Socket): void => void serve(socket).catch(stored.reject);
  const server: Server =
    kind === "tls" ? createTlsServer({ ...TLS, pskCallback: () => KEY.psk }, serving) : createServer(serving);
  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  reached("ready", String((server.address() as AddressInfo).port));
  await stored.promise;
  reached("stored", { pullsMs: [], pingsMs: [] });
  await told("end");
  server.close();
}

async function send(path: string, kind: string): Promise<void> {
  const file = await open(path, "r");
  reached("ready", "");
  const to = { host: "127.0.0.1", port: Number(await told("go")) };
  const socket =
    kind === "tls"
      ? connectTls({ ...to, ...TLS, pskCallback: () => KEY, checkServerIdentity: () => undefined })
      : connect(to);
  await once(socket, kind === "tls" ? "secureConnect" : "connect");
  for (;;) {
    const { bytesRead, buffer } = await file.read(Buffer.allocUnsafeSlow(CHUNK_BYTES), 0, CHUNK_BYTES);
    if (bytesRead === 0) break;
    if (!socket.write(buffer.subarray(0, bytesRead))) await once(socket, "drain");
  }
  socket.end();
  await told("end");
  socket.destroy();
  await file.close();
}

const [role, path, kind] = process.argv.slice(2);
await (role === "receive" ? receive : send)(path!, kind!);
process.disconnect();
