/** A migration pauses a Linux with the real guest agent for seconds. Afterwards the guest's clock is right. */

import { spawnSync } from "node:child_process";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { AgentSocket } from "../../node/data/quiesce/agent-socket.ts";
import { qemuWriter } from "../../testnet/labs/points/qemu-writer.ts";
import { DOMAIN } from "../../testnet/labs/points/writer.ts";
import { CAN_RUN_QEMU } from "../e2e/sector-stage.ts";

const HAS_SQLITE = spawnSync("sqlite3", ["--version"]).status === 0;
const PAUSE_MS = 4_000;

test.skipIf(!CAN_RUN_QEMU || !HAS_SQLITE)(
  "a guest's clock is set after the pause of a migration",
  async () => {
    const writer = await qemuWriter(["alpha", "beta"], { withAgent: true, say: () => undefined });
    onTestFinished(() => writer.site.stop());
    const [alpha, beta] = writer.site.hosts;
    await writer.create(alpha);
    await writer.booted(alpha);
    await alpha.call("arm-fault", { point: "source-frozen", action: `stall:${PAUSE_MS}` });
    await alpha.call("migrate", { domain: DOMAIN, to: "beta" });
    const { id } = await beta.call("show", { domain: DOMAIN });
    const errorMs = async (): Promise<number> => {
      const agent = new AgentSocket(join(beta.runDir, id, "agent"));
      const nanoseconds = await agent.ask("guest-get-time", 10_000).finally(() => agent.close());
      return Math.abs(Date.now() - Number(nanoseconds) / 1e6);
    };
    await expect.poll(errorMs, { interval: 500, timeout: 60_000 }).toBeLessThan(PAUSE_MS / 4);
  },
  600_000,
);
