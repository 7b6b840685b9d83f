import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { connect, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { connect as connectTls } from "node:tls";
import { generateKeyPair } from "@libp2p/crypto/keys";
import { generateCertificate } from "@libp2p/tls/utils";
import { expect, onTestFinished, test } from "vitest";
import { ADDRESS_CONNECTIONS_MAX, CONNECTIONS_MAX } from "../../../../node/api/http/connections.ts";
import { startTestHttp, type TestHttp } from "./test-http.ts";

const list = () => [];
/**
 * Begins a request that needs no token, and never ends it. The server answers `100 Continue` when it waits for the rest.
 */
const HALF = [
  ...["POST /api/v1/sessions HTTP/1.1", "host: localhost", "expect: 100-continue"],
  ...["content-type: application/json", "content-length: 9", "", "{"],
].join("\r\n");

/** Opens `count` connections from an address of loopback. If there is a `text`, sends it and waits for an answer. */
async function crowd({ port }: TestHttp, count: number, localAddress: string, text = ""): Promise<Socket[]> {
  const sockets = Array.from({ length: count }, () => connect({ port, host: "127.0.0.1", localAddress }));
  onTestFinished(() => sockets.forEach((socket) => void socket.destroy()));
  await Promise.all(
    sockets.map(async (socket) => {
      socket.on("error", () => undefined);
      await once(socket, "connect");
      socket.resume();
      if (text === "") return;
      socket.write(text);
      await Promise.race([once(socket, "data"), once(socket, "close")]);
    }),
  );
  return sockets;
}

test("idle connections and unfinished requests give way to a new client, the oldest first", async () => {
  await using http = await startTestHttp({ list, status: () => ({}) as never });
  const stream = request({
    port: http.port,
    host: "127.0.0.1",
    path: "/api/v1/events/stream",
    headers: { authorization: `Bearer ${http.tokens.view}` },
  }).end();
  const [events] = (await once(stream, "response")) as [NodeJS.ReadableStream];
  const [first] = await crowd(http, 1, "127.0.0.1");
  const firstEnded = once(first!, "close");
  await crowd(http, ADDRESS_CONNECTIONS_MAX, "127.0.0.1", HALF);
  await firstEnded;
  expect((await http.ask("/api/v1/domains")).status).toBe(200);
  // More clients wait for the rest of their requests than requests are carried out at a time.
  expect(http.meter.refusals.limit).toBe(0);
  http.member({ host: "beta", from: "alive", to: "dead" });
  for await (const chunk of events) if (String(chunk).includes("beta is silent")) break;
});

test("an address with many connections takes no place of another one's", async () => {
  await using http = await startTestHttp({ list });
  const closed = (who: string, sockets: readonly Socket[]) =>
    Promise.race(sockets.map((socket) => once(socket, "close"))).then(() => who);
  const own = closed("own", await crowd(http, 1, "127.0.0.1"));
  const many: Socket[] = [];
  for (let host = 2; host < 5; host++)
    many.push(...(await crowd(http, CONNECTIONS_MAX / 2, `127.0.0.${host}`)));
  expect(await Promise.race([own, closed("another", many)])).toBe("another");
  expect((await http.ask("/api/v1/domains")).status).toBe(200);
});

test("a client that does not end its TLS handshake is cut off, and gives way to others before that", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-tls-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const tls = { certificate: join(folder, "cert.pem"), key: join(folder, "key.pem") };
  const { cert, key } = await generateCertificate(await generateKeyPair("Ed25519"));
  writeFileSync(tls.certificate, cert);
  writeFileSync(tls.key, key);
  await using http = await startTestHttp({ list }, { tls, handshakeTimeoutMs: 2_000 });
  const silent = await crowd(http, ADDRESS_CONNECTIONS_MAX, "127.0.0.1");
  const ends = silent.map((socket) => once(socket, "close"));
  const client = connectTls({ port: http.port, host: "127.0.0.1", rejectUnauthorized: false });
  client.write("GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
  let answer = "";
  for await (const chunk of client) answer += chunk;
  expect(answer).toMatch(/^HTTP\/1.1 200 OK/);
  await Promise.all(ends);
});
