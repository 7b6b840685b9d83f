/** Tests how the client finds libvirt, and what it does when libvirt is slow, restarts or is another program. */

import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from "vitest";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { LibvirtError } from "../../../../node/hypervisors/libvirt/libvirt-error.ts";
import {
  CALL_MS,
  PING_MS,
  type RpcConnection,
  SILENCE_MS,
} from "../../../../node/hypervisors/libvirt/rpc-connection.ts";
import { encodeMessage, MessageSplitter } from "../../../../node/hypervisors/libvirt/rpc-protocol.ts";
import * as xdr from "../../../../node/hypervisors/libvirt/xdr.ts";
import { hyper, StandInLibvirt } from "./stand-in-libvirt.ts";

const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";

let folder: string;
let libvirt: Libvirt;

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-rpc-"));
  libvirt = new Libvirt(folder);
});

afterEach(() => {
  libvirt.close();
  rmSync(folder, { recursive: true });
});

function serve(version: number, socketName?: string): StandInLibvirt {
  const server = new StandInLibvirt(folder, socketName);
  server.handlers.CONNECT_GET_LIB_VERSION = () => [hyper(version)];
  onTestFinished(() => server.stop());
  return server;
}

it("prefers virtqemud to libvirtd, and reuses the connection", async () => {
  serve(9_000_000);
  const modular = serve(11_003_001, "virtqemud-sock");
  expect(await libvirt.version()).toEqual({ major: 11, minor: 3, micro: 1 });
  await libvirt.version();
  expect(modular.calls).toEqual([
    "AUTH_LIST",
    "CONNECT_OPEN",
    "CONNECT_GET_LIB_VERSION",
    "CONNECT_GET_LIB_VERSION",
  ]);
});

it("uses a new connection for each call that virtqemud passes on to another daemon", async () => {
  const server = serve(11_003_000, "virtqemud-sock");
  server.handlers.NWFILTER_LOOKUP_BY_NAME = () => [];
  await libvirt.version();
  expect([await libvirt.hasNetworkFilter("a"), await libvirt.hasNetworkFilter("b")]).toEqual([true, true]);
  expect(server.calls.filter((call) => call === "CONNECT_OPEN")).toHaveLength(3);
});

it("asks libvirt to close an unused connection, but cuts off a pending call or a stream", async () => {
  const server = serve(9_000_000);
  server.handlers.DOMAIN_DESTROY = () => new Promise(() => {});
  server.handlers.DOMAIN_MIGRATE_PREPARE_TUNNEL3 = () => [];
  const closesAfter = async (connection: RpcConnection) => {
    connection.close();
    connection.close();
    // The server has read the last words of one connection when it has opened the next.
    await libvirt.connect();
    return server.calls.filter((call) => call === "CONNECT_CLOSE").length;
  };
  const [busy, streaming] = [await libvirt.connect(), await libvirt.connect()];
  const failure = expect(busy.call("DOMAIN_DESTROY")).rejects.toThrow("was closed");
  await streaming.callWithStream("DOMAIN_MIGRATE_PREPARE_TUNNEL3");
  expect([await closesAfter(busy), await closesAfter(streaming)]).toEqual([0, 0]);
  await failure;
  expect(await closesAfter(await libvirt.connect())).toBe(1);
});

it("finds libvirtd beside a socket that virtqemud has left behind", async () => {
  serve(9_000_000);
  writeFileSync(join(folder, "virtqemud-sock"), "");
  expect(await libvirt.version()).toMatchObject({ major: 9 });
});

it("asks polkit if libvirt demands that, and names the setting if it demands SASL", async () => {
  const server = serve(9_000_000);
  server.handlers.AUTH_LIST = () => [xdr.int(1), xdr.int(1)];
  await expect(libvirt.version()).rejects.toThrow("auth_unix_rw");
  server.handlers.AUTH_LIST = () => [xdr.int(1), xdr.int(2)];
  server.handlers.AUTH_POLKIT = () => [xdr.int(1)];
  await libvirt.version();
  expect(server.calls.slice(1, 4)).toEqual(["AUTH_LIST", "AUTH_POLKIT", "CONNECT_OPEN"]);
});

it("waits for a libvirt that has answered before and restarts, but not for one that never ran", async () => {
  await expect(libvirt.version()).rejects.toThrow("libvirt does not run on this host");
  const server = serve(9_000_000);
  const connection = await libvirt.connect();
  server.stop();
  await once(connection, "close");
  const version = libvirt.version();
  const restarted = serve(11_003_000);
  let failures = 2;
  restarted.handlers.CONNECT_OPEN = () => (failures-- > 0 ? Promise.reject(new LibvirtError("killed")) : []);
  expect(await version).toMatchObject({ major: 11 });
});

it("does not repeat a call that libvirt may have carried out", async () => {
  const server = serve(9_000_000);
  server.handlers.DOMAIN_DESTROY = () => Promise.reject(new LibvirtError("killed"));
  await expect(libvirt.destroy(UUID)).rejects.toMatchObject({ number: undefined });
  expect(server.calls.filter((call) => call === "DOMAIN_DESTROY")).toHaveLength(1);
});

describe("a call that libvirt does not answer", () => {
  let server: StandInLibvirt;
  let connection: RpcConnection;

  beforeEach(async () => {
    vi.useFakeTimers({ toFake: ["setInterval", "clearInterval"] });
    server = serve(9_000_000);
    server.handlers.DOMAIN_DESTROY = server.handlers.DOMAIN_RESTORE_FLAGS = () => new Promise(() => {});
    connection = await libvirt.connect();
  });

  afterEach(() => vi.useRealTimers());

  /** Lets this much time pass, in which libvirt answers each ping. */
  async function passWithPongs(durationMs: number): Promise<void> {
    for (let passedMs = 0; passedMs < durationMs; passedMs += PING_MS) {
      vi.advanceTimersByTime(PING_MS);
      await connection.call("CONNECT_GET_LIB_VERSION");
    }
  }

  it("fails after a minute of silence, with the remedy; an idle connection stays", async () => {
    server.isHung = true;
    vi.advanceTimersByTime(2 * SILENCE_MS);
    const call = connection.call("DOMAIN_RESTORE_FLAGS");
    vi.advanceTimersByTime(SILENCE_MS);
    expect(connection.isClosed).toBe(false);
    vi.advanceTimersByTime(PING_MS);
    await expect(call).rejects.toMatchObject({
      number: undefined,
      text: expect.stringMatching(/not answered for 60 s.*systemctl restart/),
    });
  });

  it("fails after five minutes although libvirt answers pings, unless it is a restore", async () => {
    connection.on("event", () => expect.unreachable("a pong is no event"));
    connection.call("DOMAIN_RESTORE_FLAGS").catch(() => undefined);
    await passWithPongs(2 * CALL_MS);
    expect(server.calls).toContain("KEEPALIVE_PING");
    const call = connection.call("DOMAIN_DESTROY");
    await passWithPongs(CALL_MS);
    vi.advanceTimersByTime(PING_MS);
    await expect(call).rejects.toThrow("has not finished DOMAIN_DESTROY in 300 s");
  });
});

it("ends a domain that is off without an error, by libvirt's number and not by its words", async () => {
  const server = serve(9_000_000);
  server.handlers.DOMAIN_DESTROY = () => Promise.reject(new LibvirtError("域没有在运行", 55));
  await libvirt.destroy(UUID);
  server.handlers.DOMAIN_DESTROY = () => Promise.reject(new LibvirtError("domain is not running", 38));
  await expect(libvirt.destroy(UUID)).rejects.toMatchObject({
    number: 38,
    code: "HYPERVISOR_PROCESS_FAILED",
  });
});

it("refuses a socket that does not speak the protocol", async () => {
  const other = createServer((socket) =>
    socket.on("error", () => undefined).end("HTTP/1.1 400 Bad Request\r\n\r\n"),
  );
  onTestFinished(() => void other.close());
  await once(other.listen(join(folder, "libvirt-sock")), "listening");
  await expect(libvirt.version()).rejects.toThrow("answer cannot be read");
});

it("refuses a text that libvirt would cut short", async () => {
  await expect(libvirt.define("<domain>\0</domain>")).rejects.toThrow("NUL");
});

it("reads messages however they are split", () => {
  const texts = ["", "ä", "four", "a longer text"];
  const header = { procedure: "DOMAIN_GET_XML_DESC", type: 1, serial: 7, status: 0 } as const;
  const bytes = Buffer.concat(texts.map((text) => encodeMessage(header, [xdr.string(text), xdr.uuid(UUID)])));
  for (const size of [1, 5, bytes.length]) {
    const splitter = new MessageSplitter();
    const messages = [];
    for (let at = 0; at < bytes.length; at += size)
      messages.push(...splitter.push(bytes.subarray(at, at + size)));
    expect(messages.map(({ body }) => [body.string(), body.uuid()])).toEqual(
      texts.map((text) => [text, UUID]),
    );
  }
});
