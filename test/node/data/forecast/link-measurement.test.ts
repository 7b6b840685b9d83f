import { afterEach, expect, test } from "vitest";
import { answerMeasurements, measureLink } from "../../../../node/data/forecast/link-measurement.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { MEASURE_PROTOCOL } from "../../../../protocol/limits.ts";
import { MemoryHub, type MemoryNetwork } from "../../transport/memory-network.ts";

const MIB = 2 ** 20;
const hosts: MemoryNetwork[] = [];
afterEach(async () => {
  for (const host of hosts.splice(0)) await host.stop();
});

async function twoHosts(): Promise<[here: MemoryNetwork, there: MemoryNetwork]> {
  const hub = new MemoryHub({ windowSizeBytes: 4 * MIB, frameSizeMax: 2 * MIB });
  hosts.push(hub.join("here"), hub.join("there"));
  for (const host of hosts) await host.start();
  return [hosts[0]!, hosts[1]!];
}

test("a link is measured with at most 16 MiB", async () => {
  const [here, there] = await twoHosts();
  await answerMeasurements(there);
  const sent = await measureLink({ network: here, clock: systemClock }, there.addresses()[0]!);
  expect(sent.bytes).toBeGreaterThan(0);
  expect(sent.bytes).toBeLessThanOrEqual(16 * MIB);
  expect(here.connections()).toEqual([]);
});

test("a slow link is measured for two seconds", async () => {
  const [here, there] = await twoHosts();
  await answerMeasurements(there);
  let nowMs = 0;
  const clock = { nowMs: () => (nowMs += 300), wallMs: () => 0 };
  const sent = await measureLink({ network: here, clock }, there.addresses()[0]!);
  expect(sent.bytes).toBeLessThan(3 * MIB);
});

test("a host that sends more than a measurement needs is cut off", async () => {
  const [here, there] = await twoHosts();
  await answerMeasurements(there);
  const connection = await here.dial(there.addresses()[0]!);
  const channel = await connection.open(MEASURE_PROTOCOL);
  const flood = async (): Promise<void> => {
    for (let sent = 0; sent < 40; sent++) await channel.send(new Uint8Array(MIB));
  };
  await expect(flood()).rejects.toMatchObject({ code: "NETWORK_LOST" });
});
