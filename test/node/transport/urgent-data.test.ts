import { execFileSync } from "node:child_process";
import { afterEach, expect, it } from "vitest";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { Hosts } from "./hosts.ts";

const hosts = new Hosts();
afterEach(() => hosts.stop());

/** Returns the marks on the data of both ends of the connections with this port: its class, and its priority here. */
function marksAt(port: number): string[] {
  const connections = ["state", "established", `( sport = :${port} or dport = :${port} )`];
  const lines = execFileSync("ss", ["-tnHO", "--tos", ...connections], { encoding: "utf8" });
  return lines
    .trim()
    .split("\n")
    .map((line) => (line.match(/\b(?:tos|tclass|class_id):\S+/g) ?? []).join(" "));
}

it.runIf(isInstalled("ss")).each([
  { role: "control", ip: "ip4/127.0.0.1", marks: "tos:0x60 class_id:0x6" },
  { role: "control", ip: "ip6/::1", marks: "tos:0x60 tclass:0x60 class_id:0x6" },
  { role: "data", ip: "ip4/127.0.0.1", marks: "tos:0 class_id:0" },
] as const)("$role data over $ip has the marks $marks", async ({ role, ip, marks }) => {
  const [a, b] = [await hosts.start({ role }), await hosts.start({ role, listen: [`/${ip}/tcp/0`] })];
  const [address] = b.addresses();
  await a.dial(address!);
  expect(marksAt(Number(address!.split("/")[4]))).toEqual([marks, marks]);
});
