/** Tests how a host sets itself up for networks. Each test runs a program in a network namespace of its own. */

import { execFile } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { describe, expect, onTestFinished, test } from "vitest";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { mayNamespaces } from "../../../privileges.ts";

/** Returns the lines of JSON that the program has printed. */
async function outputOf(file: string): Promise<unknown[]> {
  const folder = await mkdtemp(join(tmpdir(), "host-setup-"));
  onTestFinished(() => rm(folder, { recursive: true, force: true }));
  const within = ["--net", "--mount", "sh", "-c", 'mount -t sysfs sysfs /sys && exec "$@"', "sh"];
  const program = [process.execPath, join(import.meta.dirname, file), folder];
  const { stdout } = await promisify(execFile)("unshare", [...within, ...program]);
  const lines = stdout.trim().split("\n");
  return lines.map((line) => JSON.parse(line));
}

describe.skipIf(!mayNamespaces())("a host's setup", () => {
  test("a host's own bridge that is missing is replaced only when asked", async () => {
    const attach = "sojourn network attach br0 --lan br0";
    expect(await outputOf("own-bridge-process.ts")).toEqual([
      { commands: [attach] },
      // A refused `create` leaves no network to attach to.
      { commands: [attach, "sojourn network create br0 --lan br0"] },
      { reason: "it already has a bridge br0 that Sojourn did not make", alias: "" },
      { reason: "its own bridge br0 is missing" },
      { reason: "its own bridge br0 is missing" },
      { alias: expect.stringContaining("sojourn network") },
    ]);
  });

  test("a new daemon does not wait for a hung libvirt, and replaces the bridge of a former key", async () => {
    expect(await outputOf("restart-process.ts")).toEqual([
      { hasOthers: false, alias: expect.stringMatching(/ first-key$/) },
      { hasOthers: false, alias: expect.stringMatching(/ first-key$/) },
      { hasOthers: true, alias: expect.stringMatching(/ second-key$/) },
    ]);
  });

  test("a bridge that holds the host's uplink is not deleted, and keeps its spanning tree", async () => {
    expect(await outputOf("uplink-process.ts")).toEqual([
      {},
      { port: "far" },
      { port: "uplink", alias: "", ports: ["uplink"] },
      { spanningTree: "0" },
      { spanningTree: "1" },
    ]);
  });

  test("lost ports return to their bridge as isolated as they were, and the MTU follows the LAN", async () => {
    const ports = ["office isolated", "office", "office isolated"];
    expect(await outputOf("ports-process.ts")).toEqual([
      { step: "start", ports, mtus: [1500] },
      { step: "reload", ports, mtus: [1500] },
      { step: "bridge deleted under no daemon", ports, mtus: [1500] },
      { step: "jumbo", ports, mtus: [9000] },
      { step: "narrow", ports, mtus: [1400] },
      { step: "moved on purpose", ports: ports.with(1, "br0"), mtus: [1400] },
      { orphans: ["sj-0123abcd", "tap1"] },
    ]);
  });

  test.runIf(isInstalled("ping"))(
    "the probes tell a dead router, a dead switch and a lost cable apart",
    async () => {
      const far = "it has a link to a, but 10.1.0.1 does not answer through it";
      const lost = (step: string, fault: string) =>
        expect.objectContaining({ step, fault, isTotal: true, far });
      expect(await outputOf("probes-process.ts")).toEqual([
        { step: "well", beacon: "10.1.0.1", far: "a" },
        {
          step: "router off",
          beacon: "10.1.0.11",
          fault: "the router 10.1.0.1 does not answer on br0",
          isTotal: false,
          relinks: "a",
          far,
        },
        lost("switch dead", "neither the router 10.1.0.1 nor any other machine answers on br0"),
        lost("cable pulled", "cable has no carrier"),
        lost("cable off the bridge", "cable is no longer a port of br0"),
        { step: "mended", beacon: "10.1.0.1", far: "a" },
        { address: "10.1.0.1" },
      ]);
    },
  );

  test.runIf(["nft", "ping"].every((tool) => isInstalled(tool)))(
    "a router that ignores probes is neither a fault nor the address that other hosts probe",
    async () => {
      expect(await outputOf("deaf-router-process.ts")).toEqual([
        { beacon: "10.1.0.11" },
        { beacon: "10.1.0.11", router: "10.1.0.1" },
      ]);
    },
  );

  test.runIf(["nft", "iptables", "dnsmasq"].every((tool) => isInstalled(tool)))(
    "a gateway serves its guests, and gives them neither a privileged port nor one that its host uses",
    async () => {
      const mended = (forward: string, input: string): string[][] => {
        const inward = `chain ${input} drops what lab sends to this host`;
        return [[`chain ${forward} drops what lab sends to the outside`, inward], [inward], []];
      };
      expect(await outputOf("gateway-process.ts")).toEqual([
        {
          taken: {
            reason: expect.stringContaining("own dnsmasq"),
            remedy: expect.stringContaining("except-interface=lab"),
          },
          doctor: ["another DNS server listens on all addresses of this host"],
        },
        {
          leases: [expect.objectContaining({ name: "shop" })],
          busyPorts: ["22/tcp", "4701/tcp"],
          shop: ["10.77.0.99"],
        },
        { fromLowPort: "nas" },
        { fromLan: "guest", fromHost: "guest", ssh: "host" },
        { offers: ["10.77.0.5", "10.77.0.6"].map((address) => ({ address, hasChecksum: true })) },
        { iptables: mended("FORWARD", "INPUT") },
        { nft: mended("forwards of table wall", "inputs of table wall") },
      ]);
    },
  );

  test.skipIf(!isInstalled("nft") || !isInstalled("ping"))(
    "a gateway is no router between its LANs, until its administrator makes it one",
    async () => {
      expect(await outputOf("forwarding-process.ts")).toEqual([
        { step: "gateway", guestToLan: true, lanToLan: false },
        { step: "flushed", guestToLan: true, lanToLan: false },
        { step: "router", guestToLan: true, lanToLan: true },
      ]);
    },
  );
});
