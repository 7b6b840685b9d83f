/** Tests a migration that has to send more data than one connection may carry, and so needs several. */

import { readFileSync } from "node:fs";
import { expect, test } from "vitest";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";

const MIB = 2 ** 20;

test("a long migration replaces its connection several times while the domain runs, and all data arrives", async () => {
  const reconnectDelayMs = { min: 10, max: 1000 };
  const config = { migration: { connectionBytesMax: 8 * MIB, inFlightBlocksMax: 256, reconnectDelayMs } };
  const cluster = await Cluster.start({ names: ["alpha", "beta"], config });
  try {
    const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    await createDomain(alpha, "web", { vbdBytes: 64 * MIB, fillBytes: 48 * MIB });
    const report = await alpha.call("migrate", { domain: "web", to: "beta" });
    await expectUnharmed(beta, "web");
    const renewals = readFileSync(alpha.logPath, "utf8").match(/the connection is renewed/g) ?? [];
    expect(renewals.length).toBeGreaterThanOrEqual(4);
    // When a connection is replaced, only the data in flight may be sent again: at most 2 MiB for each replacement.
    expect(report.diskBytesSent).toBeLessThan(50 * MIB + renewals.length * 2 * MIB);
    // Some blocks are sent again because they were lost with a connection, others because the guest has written them
    // again.
    expect(report.blocksResentAfterLoss).toBeGreaterThan(0);
    expect(report.blocksResentAfterLoss).toBeLessThanOrEqual(report.blocksResent);
  } finally {
    await cluster.stop();
  }
});
