/** Tests the order in which the addresses of one host are dialled. */

import { expect, test } from "vitest";
import { AddressMemory } from "../../../node/transport/address-memory.ts";
import { NetworkError } from "../../../node/transport/errors.ts";

const VPN = "/ip4/10.8.0.2/tcp/1";
const LAN = "/ip4/10.0.0.2/tcp/1";

test("an address that did not answer is tried last for a while, and first again after that", async () => {
  let nowMs = 0;
  const memory = new AddressMemory(() => nowMs);
  const dialled: string[] = [];
  const dial = async (address: string): Promise<string> => {
    dialled.push(address);
    if (address === VPN) throw new Error("no route");
    return address;
  };
  expect(await memory.dialAny([VPN, LAN], dial)).toBe(LAN);
  expect(await memory.dialAny([VPN, LAN], dial)).toBe(LAN);
  nowMs = 3_600_000;
  expect(await memory.dialAny([VPN, LAN], dial)).toBe(LAN);
  expect(dialled).toEqual([VPN, LAN, LAN, VPN, LAN]);
});

test("the error is the one of the best address, unless the host has refused at another one", async () => {
  const memory = new AddressMemory();
  const fail = async (address: string): Promise<never> => {
    const code = address === LAN ? "NETWORK_REFUSED" : "NETWORK_UNREACHABLE";
    throw new NetworkError({ code, address, reason: "so" });
  };
  await expect(memory.dialAny([VPN, "/ip4/172.17.0.1/tcp/1"], fail)).rejects.toThrow("10.8.0.2:1");
  await expect(memory.dialAny([VPN, LAN], fail)).rejects.toThrow("10.0.0.2:1 refused");
  const silent = (_: string, signal?: AbortSignal): Promise<never> =>
    new Promise((_resolve, reject) => signal?.addEventListener("abort", () => reject(signal.reason)));
  await expect(memory.dialAny([VPN], silent, { timeoutMs: 1 })).rejects.toThrow("no answer within 1 ms");
});
