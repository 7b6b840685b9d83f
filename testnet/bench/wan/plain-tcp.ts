/**
 * A program for the benchmark. `receive IP PORT` accepts one connection and reads everything from it. `send IP PORT
 * FILE` sends a file, and ends when the other side has received all of it.
 */

import { once } from "node:events";
import { createReadStream } from "node:fs";
import { connect, createServer } from "node:net";
import { pipeline } from "node:stream/promises";

const [role, host, port, path] = process.argv.slice(2);

if (role === "receive") {
  const server = createServer({ allowHalfOpen: true }, (socket) =>
    socket.resume().on("end", () => socket.end()),
  );
  server.listen({ host: host!, port: Number(port) }, () => process.stdout.write("ready\n"));
} else {
  const socket = connect({ host: host!, port: Number(port), allowHalfOpen: true });
  await once(socket, "connect");
  const ended = once(socket.resume(), "end");
  await pipeline(createReadStream(path!, { highWaterMark: 1 << 20 }), socket);
  await ended;
}
