/** A migration back that is cancelled leaves a copy with old and new blocks. It saves work, but no guest may boot from it. */

import { expect, test } from "vitest";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, sojourn } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("a copy that a cancelled migration has written to keeps its bitmaps, and is not adopted", async () => {
  await createDomain(alpha, "web");
  await alpha.call("migrate", { domain: "web", to: "beta" });
  const lacked = async () => (await beta.call("replicas", { domain: "web" }))[0]?.dirtyBlocks ?? 0;
  await until("the guest has written on beta", async () => (await lacked()) > 50);

  const isWritten = Promise.withResolvers<void>();
  const moving = beta
    .call(
      "migrate",
      { domain: "web", to: "alpha", options: { bandwidthMaxBytesPerSecond: 64 << 10 } },
      { onEvent: ({ sentBytes }) => sentBytes > 64 << 10 && isWritten.resolve() },
    )
    .catch((error) => isWritten.reject(error));
  await isWritten.promise;
  await beta.call("cancel", { domain: "web" });
  await moving;
  await until("alpha has closed its copy, which still lacks only what has changed", async () => {
    const [row] = await beta.call("plan", { domain: "web" });
    return row?.vbds[0]?.rung === "bitmaps";
  });

  await beta.call("destroy", { domain: "web" });
  await beta.stop();
  const refused = await sojourn(alpha, "recover", "web", "--adopt", "--reason", "beta is lost");
  expect(refused).toMatchObject({ code: 4, stderr: expect.stringContaining("no complete replica") });
});
