import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { afterEach, expect, it } from "vitest";
import { setInFlightMax } from "../../../node/transport/socket-options.ts";
import { betterControl, inFlightMaxFor, sendSteadily } from "../../../node/transport/steady-sending.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";

const server = createServer((socket) => socket.pipe(socket));
const ended: Socket[] = [];

afterEach(() => {
  for (const socket of ended) socket.destroy();
  server.close();
});

/** Returns the congestion control that the kernel uses for the connection from this port. */
function congestionControl(port: number): string {
  const lines = execFileSync("ss", ["-tinO", "sport", "=", `:${port}`], { encoding: "utf8" });
  return / (\w+) wscale/.exec(lines)?.[1] ?? lines;
}

it.runIf(isInstalled("ss"))(
  "a connection over a short route uses cubic instead of BBR, and any other configured algorithm stays",
  async () => {
    const system = readFileSync("/proc/sys/net/ipv4/tcp_congestion_control", "latin1").trim();
    server.listen(0, "127.0.0.1");
    await once(server, "listening");
    const socket = connect((server.address() as AddressInfo).port, "127.0.0.1");
    ended.push(socket);
    socket.write("there and back");
    await once(socket, "data");
    const { localPort } = socket;
    expect(congestionControl(localPort!)).toBe(system);
    sendSteadily(socket);
    expect(congestionControl(localPort!)).toBe(system === "bbr" ? "cubic" : system);
    socket.write("goes on");
    expect(String((await once(socket, "data"))[0])).toBe("goes on");
  },
);

it("a long route uses BBR instead of cubic, a short one cubic instead of BBR, and other algorithms stay", () => {
  expect(betterControl("cubic", 50_000)).toBe("bbr");
  expect(betterControl("cubic", 200)).toBeUndefined();
  expect(betterControl("bbr", 200)).toBe("cubic");
  expect(betterControl("bbr", 50_000)).toBeUndefined();
  for (const minRttUs of [200, 50_000]) expect(betterControl("dctcp", minRttUs)).toBeUndefined();
});

it("only BBR may have much on its way at once, and only on a long route", () => {
  expect(inFlightMaxFor("bbr", 50_000)).toBeGreaterThan(12_500_000);
  expect(inFlightMaxFor("bbr", 200)).toBeUndefined();
  expect(inFlightMaxFor("cubic", 50_000)).toBeUndefined();
});

it.runIf(process.getuid?.() === 0 && isInstalled("ss"))(
  "a socket can have more on its way than the system allows",
  async () => {
    server.listen(0, "127.0.0.1");
    await once(server, "listening");
    const socket = connect((server.address() as AddressInfo).port, "127.0.0.1");
    ended.push(socket);
    await once(socket, "connect");
    setInFlightMax(socket, 64 << 20);
    const lines = execFileSync("ss", ["-tmnO", "sport", "=", `:${socket.localPort}`], { encoding: "utf8" });
    expect(Number(/,tb(\d+)/.exec(lines)?.[1])).toBe(128 << 20);
  },
);
