import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, describe, expect, test } from "vitest";
import { miniupnpdPath, openedPorts, startMiniupnpd } from "../../../testnet/hosts/sites/miniupnpd.ts";
import { type Site, Sites } from "../../../testnet/hosts/sites/sites.ts";
import { maySites } from "../../privileges.ts";

type State = { control?: string; data?: string; problem?: string };

const POLL = { timeout: 30_000 };
let sites: Sites;
let folder: string;

async function build(site: Partial<Site> = {}): Promise<void> {
  folder = mkdtempSync(join(tmpdir(), "sojourn-upnp-"));
  const home: Site = { router: "random", hosts: ["one", "two"], ...site };
  sites = await Sites.build({ roundTripMs: 0, sites: { home }, publicHosts: ["far"] });
}

/** Starts `OpenPorts` on a host. Returns a function that sends it a message, and returns its state. */
function openOn(host: string): (message?: "stop") => Promise<State> {
  const [command = "", ...args] = sites.within(host);
  const program = [process.execPath, join(import.meta.dirname, "open-ports-process.ts"), host];
  const child = spawn(command, [...args, ...program], { stdio: ["ignore", "inherit", "inherit", "ipc"] });
  return async (message) => {
    child.send(message ?? "state");
    return (await once(child, "message"))[0] as State;
  };
}

/** Returns what a host on the internet reads at a multiaddr. */
function readAt(address = ""): string {
  const [, , ip, , port] = address.split("/");
  return sites.run("far", ["timeout", "10", "bash", "-c", `cat </dev/tcp/${ip}/${port}`]);
}

afterEach(() => {
  sites.stop();
  rmSync(folder, { recursive: true });
});

test.runIf(maySites())(
  "a router that answers a timed lease with error 402 gets a permanent one",
  async () => {
    await build();
    const [command = "", ...args] = sites.within("router-home");
    spawn(command, [...args, process.execPath, join(import.meta.dirname, "old-router-process.ts"), "402"]);
    const one = openOn("one");
    await expect
      .poll(() => one(), POLL)
      .toEqual({ control: "/ip4/11.0.1.2/tcp/4701", data: "/ip4/11.0.1.2/tcp/4702" });
  },
);

describe.skipIf(!maySites() || miniupnpdPath() === undefined)("with a real miniupnpd", () => {
  test.each([1, 2] as const)(
    "two hosts get ports of their own, and each closes only its own (IGD %i)",
    async (version) => {
      await build();
      await startMiniupnpd(sites, "home", { folder, version });
      const one = openOn("one");
      expect(await one()).toEqual({ control: "/ip4/11.0.1.2/tcp/4701", data: "/ip4/11.0.1.2/tcp/4702" });
      const two = openOn("two");
      const { control, data } = await two();
      expect([control, data]).toEqual(["/ip4/11.0.1.2/tcp/4703", "/ip4/11.0.1.2/tcp/4704"]);
      expect([readAt(control), readAt(data), readAt((await one()).data)]).toEqual([
        "two control",
        "two data",
        "one data",
      ]);
      await two("stop");
      expect(openedPorts(sites, "home")).toEqual(["4701 192.168.1.11:4701", "4702 192.168.1.11:4702"]);
    },
  );

  test("the ports open again after the router's restart, at its new address", async () => {
    await build();
    const cutPower = await startMiniupnpd(sites, "home", { folder, version: 2 });
    const one = openOn("one");
    await one();
    await cutPower();
    await expect
      .poll(() => one(), POLL)
      .toMatchObject({ problem: expect.stringContaining("the router 192.168.1.1") });
    const ip = sites.renumber("home");
    await startMiniupnpd(sites, "home", { folder, version: 2 });
    await expect
      .poll(() => one(), POLL)
      .toEqual({ control: `/ip4/${ip}/tcp/4701`, data: `/ip4/${ip}/tcp/4702` });
    expect(readAt((await one()).control)).toBe("one control");
  });

  test("a router that refuses gives no address, and a reason", async () => {
    await build();
    await startMiniupnpd(sites, "home", { folder, version: 2, refuses: true });
    expect(await openOn("one")()).toEqual({ problem: expect.stringContaining("the router refuses") });
  });

  test("a router behind a carrier's NAT is not changed", async () => {
    await build({ carrier: "shift" });
    await startMiniupnpd(sites, "home", { folder, version: 2 });
    expect(await openOn("one")()).toEqual({ problem: expect.stringContaining("behind another NAT") });
    expect(openedPorts(sites, "home")).toEqual([]);
  });

  test("a router without UPnP is named", async () => {
    await build();
    expect(await openOn("one")()).toEqual({ problem: "the router 192.168.1.1 does not answer by UPnP" });
  });
});
