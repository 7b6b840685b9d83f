/** Tests a daemon whose data process does not answer for a while, as on an overloaded host. */

import { afterAll, beforeAll, expect, test } from "vitest";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain } from "./hosts.ts";

let cluster: Cluster;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta"] });
});
afterAll(() => cluster?.stop());

test("a migration is still shown while the data process is silent, and no longer when it has ended", async () => {
  const alpha = cluster.host("alpha");
  const whileSilent = async () => {
    const data = alpha.pids()[1]!;
    process.kill(data, "SIGSTOP");
    try {
      return [await alpha.call("show", { domain: "web" }), (await alpha.call("list", {}))[0]!];
    } finally {
      process.kill(data, "SIGCONT");
    }
  };
  await createDomain(alpha, "web", { vbdBytes: 4 << 20, fillBytes: 1 << 20 });
  const copies = Promise.withResolvers<void>();
  const moving = alpha.call(
    "migrate",
    { domain: "web", to: "beta", options: { bandwidthMaxBytesPerSecond: 1024 } },
    { onEvent: ({ phase }) => void (phase === "pre-copy" && copies.resolve()) },
  );
  const isCancelled = expect(moving).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
  await copies.promise;
  for (const row of await whileSilent())
    expect(row).toMatchObject({ waitsForDisk: true, migration: { toName: "beta", phase: "pre-copy" } });

  await alpha.call("cancel", { domain: "web" });
  await isCancelled;
  await until("the data process answers", async () =>
    (await alpha.call("list", {}))[0]!.waitsForDisk ? undefined : true,
  );
  for (const { waitsForDisk, migration } of await whileSilent())
    expect({ waitsForDisk, migration }).toEqual({ waitsForDisk: true, migration: undefined });
});
