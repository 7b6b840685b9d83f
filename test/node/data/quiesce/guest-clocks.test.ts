/** Tests when a guest's clock is set, with an agent behind a stand-in for libvirt. test/e2e/guest-clock.test.ts has a real agent. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { GuestClocks } from "../../../../node/data/quiesce/guest-clocks.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { LibvirtError } from "../../../../node/hypervisors/libvirt/libvirt-error.ts";
import { readDomainRef } from "../../../../node/hypervisors/libvirt/rpc-protocol.ts";
import * as xdr from "../../../../node/hypervisors/libvirt/xdr.ts";
import { StandInLibvirt } from "../../hypervisors/libvirt/stand-in-libvirt.ts";

const config = JSON.stringify({ uuid: "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11" });
const web = { id: "d1", name: "web", hypervisor: "libvirt", config };

let folder: string;
let server: StandInLibvirt;
let clocks: GuestClocks;
let lagMs: number;
let asked: string[];
let logged: string[];
/** Called before the agent carries out a command. */
let before: (command: string) => void;

beforeEach(() => {
  // The host's clock moves only when a test says so.
  vi.useFakeTimers({ toFake: ["Date"] });
  [lagMs, asked, logged, before] = [0, [], [], () => undefined];
  folder = mkdtempSync(join(tmpdir(), "sj-clock-"));
  server = new StandInLibvirt(folder);
  const answer = (values: xdr.XdrReader): string => {
    readDomainRef(values);
    const { execute, arguments: args } = JSON.parse(values.string());
    asked.push(execute);
    before(execute);
    // Nanoseconds since 1970 are too many digits for a number, so they are rounded.
    if (execute === "guest-set-time") lagMs = Date.now() - Math.round(args.time / 1e6);
    return JSON.stringify({ return: execute === "guest-get-time" ? (Date.now() - lagMs) * 1e6 : {} });
  };
  server.handlers.DOMAIN_AGENT_COMMAND = (values) => [xdr.optionalString(answer(values))];
  server.handlers.DOMAIN_MONITOR_COMMAND = (values) => [xdr.string(answer(values))];
  const metadata = { domains: { get: async () => web } };
  const log = { info: (message: string) => void logged.push(message) };
  clocks = new GuestClocks({ runDir: folder, libvirt: new Libvirt(folder), metadata, log }, { retryMs: 1 });
});

afterEach(() => {
  vi.useRealTimers();
  server.stop();
  rmSync(folder, { recursive: true });
});

test("a clock that is behind is set, QEMU drops the missed ticks, and the result is checked", async () => {
  lagMs = 5_500;
  await clocks.correct(web.id);
  expect(asked).toEqual(["guest-get-time", "guest-set-time", "rtc-reset-reinjection", "guest-get-time"]);
  expect(lagMs).toBe(0);
});

test.each([50, -60_000])("a clock that is %i ms behind is left alone", async (ms) => {
  lagMs = ms;
  await clocks.correct(web.id);
  expect(asked).toEqual(["guest-get-time"]);
});

test("a slow agent gets no time that would set its clock back", async () => {
  lagMs = 1_500;
  before = () => vi.advanceTimersByTime(1_000);
  await clocks.correct(web.id);
  expect(new Set(asked)).toEqual(new Set(["guest-get-time"]));
  expect(logged).toEqual(["a guest's clock may be behind: it could not be set"]);
});

test("an agent that does not answer at first is asked again", async () => {
  lagMs = 5_500;
  before = () => {
    if (asked.length < 4) throw new LibvirtError("Guest agent is not responding", 86);
  };
  await clocks.correct(web.id);
  expect(lagMs).toBe(0);
});

test("a pause during a correction is corrected too, by the same correction", async () => {
  const agent = server.handlers.DOMAIN_AGENT_COMMAND!;
  server.handlers.DOMAIN_AGENT_COMMAND = async (values) => {
    const answer = await agent(values);
    if (asked.length === 1) {
      lagMs = 2_000;
      void clocks.correct(web.id);
    }
    return answer;
  };
  await clocks.correct(web.id);
  expect([lagMs, asked.filter((command) => command === "guest-set-time").length]).toEqual([0, 1]);
});

test("a machine without a channel is asked once, and nothing is logged", async () => {
  before = () => {
    throw new LibvirtError("QEMU guest agent is not configured", 74);
  };
  await clocks.correct(web.id);
  expect([asked.length, logged]).toEqual([1, []]);
});
