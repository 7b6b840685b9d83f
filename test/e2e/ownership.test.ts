/**
 * Tests a host that comes back after other hosts have adopted its domains (taken them over). The guests that are left
 * on this host must not run beside those of the new owners.
 */

import { cp, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { expect, test } from "vitest";
import type { DomainDetail } from "../../node/contract/api.ts";
import { ClusterHost } from "../../testnet/harness/cluster.ts";
import { freePorts } from "../../testnet/harness/free-ports.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

/** Returns environment variables that shift the clock of a daemon's processes by `byMs`. */
function clockOff(byMs: number): Record<string, string> {
  const source = `const/**/now=Date.now;Date.now=()=>now()+${byMs}`;
  return { NODE_OPTIONS: `--import=data:text/javascript,${source}` };
}

/** Copies a host as cloning a virtual machine would: the copy has the same data and key, but other ports. */
async function cloneOf(host: ClusterHost): Promise<ClusterHost> {
  const dataDir = `${host.dataDir}-copy`;
  await cp(host.dataDir, dataDir, { recursive: true, filter: (path) => path !== host.runDir });
  const [control, data] = (await freePorts(2)) as [number, number];
  const file = join(dataDir, "config.json");
  const config = (await readFile(file, "utf8"))
    .replaceAll(host.dataDir, dataDir)
    .replaceAll(`${host.ports.control}`, `${control}`)
    .replaceAll(`${host.ports.data}`, `${data}`);
  await writeFile(file, config);
  return new ClusterHost({ name: "copy", hostId: host.hostId, dataDir, ports: { control, data }, env: {} });
}

function guestsOf(host: ClusterHost): number[] {
  const daemon = host.pids();
  return processesOf(host.dataDir).filter((pid) => !daemon.includes(pid));
}

function untilShown(name: string, holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  return until(`${name} on beta as ${holds}`, async () => {
    const seen = await beta.call("show", { domain: name }).catch(() => undefined);
    return seen !== undefined && holds(seen) ? seen : undefined;
  });
}

test("a host that lost its domains to another one gives them up when it returns, even if its clock is wrong", async () => {
  for (const name of ["runs", "off"]) {
    await createDomain(alpha, name);
    await sojournJson(alpha, "migrate", name, "beta");
    await untilShown(name, ({ state }) => state === "running");
  }
  await sojournJson(beta, "stop", "off");
  await beta.kill9();
  expect(guestsOf(beta)).toHaveLength(1);
  for (const name of ["runs", "off"])
    await sojournJson(alpha, "recover", name, "--adopt", "--reason", "beta burnt down");

  await beta.start(clockOff(-3_600_000));
  // Start the domain at once, as `undrain --crashed` does when a host boots. Beta has not heard yet that alpha has
  // taken the domain over, and with its wrong clock it never will. So beta must ask before it starts the domain.
  // If beta has given the domain up by then, it passes the command on, and alpha takes no commands from beta.
  const refused = await sojourn(beta, "start", "off", "--json");
  expect(refused).toMatchObject({
    code: 1,
    stderr: expect.stringMatching(/"(DOMAIN_ELSEWHERE|COMMANDS_NOT_TAKEN)"/),
  });
  await untilShown("runs", ({ advice }) => advice.startsWith("FENCED"));
  await until("no guest on beta", async () => guestsOf(beta).length === 0 || undefined);
  for (const name of ["runs", "off"]) await expectUnharmed(alpha, name);
  // Restart beta, now with the right clock.
  await beta.restart();
});

test("a host that can reach no other starts its domains, and names the hosts that did not answer", async () => {
  await createDomain(alpha, "lonely");
  await sojournJson(alpha, "migrate", "lonely", "beta");
  await sojournJson(beta, "migrate", "lonely", "alpha");
  await sojournJson(alpha, "stop", "lonely");
  await alpha.stop();
  await beta.stop();
  await alpha.start();
  const { code, stdout, stderr } = await sojourn(alpha, "start", "lonely");
  expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
  expect(stdout).toContain("beta did not answer");
  await expectUnharmed(alpha, "lonely");
});

// Keep this test the last one: for three minutes after it, no domain moves to alpha.
test("if two daemons run on copies of one data folder, neither starts a domain, and every host reports it", async () => {
  await beta.start();
  await createDomain(alpha, "copied");
  await sojournJson(alpha, "stop", "copied");
  await alpha.stop();
  const twin = await cloneOf(alpha);
  try {
    await alpha.start();
    // The copy of the folder does not have this domain.
    await createDomain(alpha, "later");
    await twin.start();
    for (const host of [alpha, beta]) {
      await until(`${host.name} knows of both`, async () => {
        const rows = await host.call("members", {});
        return rows.some(({ hostName, isTwice }) => hostName === "alpha" && isTwice === true) || undefined;
      });
      expect((await sojourn(host, "list")).stdout).toMatch(/copied +CONFLICT: alpha:1 and alpha:1/);
    }
    await until("beta still shows the VM that only one of the two has", async () => {
      const rows = await beta.call("list", {});
      return rows.some(({ name, state }) => name === "later" && state === "running") || undefined;
    });
    await createDomain(beta, "guest");
    await refusal(beta, ["migrate", "guest", "alpha"], "HOST_TWICE");
    for (const host of [alpha, twin]) {
      await until(`${host.dataDir} does not start it`, async () => {
        const error = await host.call("start", { domain: "copied" }).catch(({ code }) => code);
        return error === "HOST_TWICE" || undefined;
      });
    }
  } finally {
    await twin.kill9();
  }
});
