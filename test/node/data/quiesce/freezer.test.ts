/** Tests the freezer with an agent on a socket that behaves like qemu-guest-agent. `npm run testnet -- points` has the real one. */

import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { Freezer, type FreezeTimes } from "../../../../node/data/quiesce/freezer.ts";
import { FaultPoints } from "../../../../node/errors/fault-points.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { LibvirtError } from "../../../../node/hypervisors/libvirt/libvirt-error.ts";
import { readDomainRef } from "../../../../node/hypervisors/libvirt/rpc-protocol.ts";
import * as xdr from "../../../../node/hypervisors/libvirt/xdr.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { StandInLibvirt } from "../../hypervisors/libvirt/stand-in-libvirt.ts";
import { Agent } from "./agent.ts";

const web = { id: "d1", name: "web", hypervisor: "qemu", config: '{"agent":true}' };

let runDir: string;
let agent: Agent;
const isNoted = (): boolean => existsSync(join(runDir, "d1", "frozen"));

function freezer(times: Partial<FreezeTimes> = {}): Freezer {
  const metadata = { domains: { get: async () => web } };
  const faults = new FaultPoints({ enabled: false });
  const parts = { runDir, metadata, faults, log: NO_LOG, libvirt: new Libvirt(runDir) };
  return new Freezer(parts, { frozenMs: 60_000, answerMs: 60_000, confirmMs: 60_000, retryMs: 1, ...times });
}

function untilAsked(wanted: string): Promise<void> {
  const { before } = agent;
  return new Promise((resolve) => {
    agent.before = (command, socket) => {
      if (command === wanted) resolve();
      return before(command, socket);
    };
  });
}

beforeEach(async () => {
  runDir = mkdtempSync(join(tmpdir(), "sj-freeze-"));
  mkdirSync(join(runDir, "d1"));
  agent = new Agent();
  await new Promise<void>((resolve) => agent.server.listen(join(runDir, "d1", "agent"), resolve));
});
afterEach(() => {
  agent.server.close();
  rmSync(runDir, { recursive: true });
});

test("the freeze is noted first, the cut is taken while the guest is frozen, and the thaw follows", async () => {
  const noted: boolean[] = [];
  agent.before = () => void noted.push(isNoted());
  const done = await freezer().around(web, async () => agent.isFrozen);
  expect(done).toEqual({ result: true, notFrozen: undefined });
  expect([agent.asked, noted]).toEqual([
    ["status", "freeze", "thaw"],
    [false, true, true],
  ]);
  expect([agent.isFrozen, isNoted()]).toEqual([false, false]);
});

test("a cut that fails is followed by the thaw", async () => {
  const thawed = untilAsked("thaw");
  await expect(freezer().around(web, () => Promise.reject(new Error("full")))).rejects.toThrow("full");
  await thawed;
});

test("a slow cut does not keep the guest frozen, and does not count as frozen", async () => {
  const thawed = untilAsked("thaw");
  const { notFrozen } = await freezer({ frozenMs: 200 }).around(web, () => thawed);
  expect([notFrozen, agent.isFrozen]).toEqual(["freezing and the snapshot took more than 0.2 s", false]);
});

test("the cut does not wait for a slow freeze, and the thaw follows that", async () => {
  const cut = Promise.withResolvers<void>();
  agent.before = (command) => (command === "freeze" ? cut.promise : undefined);
  const { notFrozen } = await freezer({ frozenMs: 20 }).around(web, async () => cut.resolve());
  expect(notFrozen).toMatch(/took more than/);
  expect([agent.asked.at(-1), agent.isFrozen, isNoted()]).toEqual(["thaw", false, false]);
});

test("a guest counts as thawed only when the agent has confirmed it, also after the cut has returned", async () => {
  const slow = Promise.withResolvers<void>();
  agent.before = (command) => (command === "freeze" ? slow.promise : undefined);
  const impatient = freezer({ frozenMs: 20, confirmMs: 300 });
  await impatient.around(web, async () => 1);
  expect(await impatient.isThawedSoon(web.id)).toBe(false);
  slow.resolve();
  await expect.poll(() => impatient.isThawedSoon(web.id), { timeout: 60_000 }).toBe(true);
  expect(agent.isFrozen).toBe(false);
});

test("a guest that was thawed during the cut does not count as frozen", async () => {
  const { notFrozen } = await freezer().around(web, async () => (agent.isFrozen = false));
  expect(notFrozen).toMatch(/thawed before the snapshot was taken/);
});

test("another program's freeze is left alone", async () => {
  agent.isFrozen = true;
  const done = await freezer().around(web, async () => 1);
  expect(done).toEqual({ result: 1, notFrozen: "another program has frozen its file systems" });
  expect([agent.asked, isNoted()]).toEqual([["status"], false]);
});

test("the next daemon thaws what a killed one left frozen, however often the agent fails", async () => {
  const frozen = Promise.withResolvers<void>();
  void freezer().around(web, () => new Promise(() => frozen.resolve()));
  await frozen.promise;
  let failures = 3;
  agent.before = () => (failures-- > 0 ? { error: { desc: "busy" } } : undefined);
  const next = freezer();
  const thawing = next.thawLeft();
  expect((await next.around(web, async () => 1)).notFrozen).toMatch(/not confirmed the last thaw/);
  await thawing;
  expect([agent.isFrozen, isNoted(), failures]).toEqual([false, false, -1]);
});

test("the note of a guest that is gone is removed", async () => {
  writeFileSync(join(runDir, "d1", "frozen"), "");
  await new Promise((resolve) => agent.server.close(resolve));
  await freezer().thawLeft();
  expect(isNoted()).toBe(false);
});

test("without an agent that can freeze, the refusal has the cause and the remedy", async () => {
  const refusal = (domain: typeof web, answerMs = 60_000): Promise<unknown> =>
    freezer({ answerMs })
      .refuseWithout(domain)
      .catch(({ code, detail }) => `${code}: ${detail.reason}; ${detail.remedy}`);
  expect(await refusal(web)).toBeUndefined();
  expect(await refusal({ ...web, hypervisor: "xen" })).toMatch(/^GUEST_AGENT: only .*leave out --quiesce/);
  expect(await refusal({ ...web, config: "{}" })).toContain(`sojourn set web --config '{"agent":true}'`);
  expect(await refusal({ ...web, id: "off" })).toMatch(/it does not run; start the VM/);
  agent.before = () => ({
    return: { supported_commands: [{ name: "guest-fsfreeze-freeze", enabled: false }] },
  });
  expect(await refusal(web)).toMatch(/does not allow guest-fsfreeze-freeze/);
  agent.before = () => ({ return: "x".repeat(1 << 17) });
  expect(await refusal(web)).toMatch(/too long/);
  agent.before = () => new Promise(() => undefined);
  expect(await refusal(web, 20)).toMatch(/does not answer; install and start qemu-guest-agent/);
});

describe("a domain of libvirt", () => {
  const domain = {
    ...web,
    hypervisor: "libvirt",
    config: JSON.stringify({ uuid: "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11" }),
  };
  const notRunning = new LibvirtError("Angeforderte Operation ist nicht gültig: Domain läuft nicht", 55);
  let libvirt: StandInLibvirt;
  let refusal: LibvirtError | undefined;
  let isFrozen: boolean;

  function hasState(state: number, reason: number): void {
    libvirt.handlers.DOMAIN_GET_STATE = () => [xdr.int(state), xdr.int(reason)];
  }

  beforeEach(() => {
    [refusal, isFrozen] = [undefined, false];
    libvirt = new StandInLibvirt(runDir);
    libvirt.handlers.DOMAIN_HAS_MANAGED_SAVE_IMAGE = () => [xdr.int(0)];
    libvirt.handlers.DOMAIN_AGENT_COMMAND = (values) => {
      if (refusal !== undefined) throw refusal;
      readDomainRef(values);
      const { execute } = JSON.parse(values.string());
      if (execute.endsWith("status")) return [xdr.optionalString('{"return":"thawed"}')];
      isFrozen = execute.endsWith("-freeze");
      return [xdr.optionalString('{"return":1}')];
    };
  });
  afterEach(() => libvirt.stop());

  test("is frozen through libvirt", async () => {
    expect(await freezer().around(domain, async () => isFrozen)).toEqual({
      result: true,
      notFrozen: undefined,
    });
    expect(isFrozen).toBe(false);
  });

  test("without a channel is refused with the remedy, in whatever language libvirt says so", async () => {
    refusal = new LibvirtError("不支持的参数：未配置 QEMU 客户机代理", 74);
    await expect(freezer().refuseWithout(domain)).rejects.toMatchObject({
      detail: { remedy: expect.stringContaining("org.qemu.guest_agent.0") },
    });
  });

  test.each([
    ["paused", 3, 1],
    ["saved to a file", 5, 5],
  ])("that is %s between freeze and thaw is thawed when it runs again", async (_, state, reason) => {
    hasState(state, reason);
    const impatient = freezer({ confirmMs: 300 });
    const { notFrozen } = await impatient.around(domain, async () => void (refusal = notRunning));
    expect([notFrozen, isFrozen, isNoted()]).toEqual([
      "its guest agent has not confirmed the thaw",
      true,
      true,
    ]);
    refusal = undefined;
    await expect.poll(() => impatient.isThawedSoon(domain.id), { timeout: 60_000 }).toBe(true);
    expect([isFrozen, isNoted()]).toEqual([false, false]);
  });

  test("that ends between freeze and thaw is forgotten", async () => {
    hasState(5, 1);
    const { notFrozen } = await freezer().around(domain, async () => void (refusal = notRunning));
    expect([notFrozen, isNoted()]).toEqual(["its guest ended", false]);
  });

  test("cannot delay its snapshot, or pass for ended, by the words of its agent", async () => {
    const patient = freezer();
    const words = `failed to connect to the hypervisor; domain is not running${"!".repeat(5_000)}`;
    await patient.around(domain, async () => undefined);
    refusal = new LibvirtError(words, 1);
    const before = libvirt.calls.length;
    const { notFrozen } = await patient.around(domain, async () => undefined);
    expect(notFrozen).toMatch(/^libvirt says: failed to connect.{0,200}$/);
    expect(libvirt.calls.slice(before)).toEqual(["DOMAIN_AGENT_COMMAND"]);
    refusal = undefined;
    const impatient = freezer({ confirmMs: 300 });
    await impatient.around(domain, async () => void (refusal = new LibvirtError(words, 1)));
    expect(isNoted()).toBe(true);
    refusal = undefined;
    await expect.poll(() => isFrozen, { timeout: 60_000 }).toBe(false);
  });
});
