import { randomUUID } from "node:crypto";
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { snapshotRunning } from "../../../../node/data/backup/own-snapshot.ts";
import { type RunningHost, startHosts } from "../data-hosts.ts";
import { Agent } from "../quiesce/agent.ts";

test("a backup freezes the guest if its agent answers, and has what the guest wrote for that", async () => {
  const { alpha } = await startHosts();
  const id = await alpha.create();
  const agent = new Agent();
  agent.before = (command) => (command === "freeze" ? alpha.write(id, { block: 0, byte: 7 }) : undefined);
  mkdirSync(join(alpha.parts.paths.runDir, id), { recursive: true });
  await new Promise<void>((resolve) =>
    agent.server.listen(join(alpha.parts.paths.runDir, id, "agent"), resolve),
  );
  onTestFinished(() => void agent.server.close());
  const withAgent = { ...(await alpha.parts.domains.mine(id)), hypervisor: "qemu", config: '{"agent":true}' };
  const snapshot = await snapshotRunning(alpha.parts, withAgent, { onEnd: async () => undefined });
  const first = Buffer.alloc(1);
  await snapshot.vbds[0]!.store.read(0, first);
  await snapshot.close();
  expect([snapshot.isFrozen, first[0], agent.asked]).toEqual([true, 7, ["status", "freeze", "thaw"]]);
});

test("a backup says that it was not frozen, and with --quiesce fails unless the VM is off", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  const quiesced = async ({ service: { backups } }: RunningHost) => {
    const request = { id: randomUUID(), domain: id, quiesce: true };
    return backups.begin(request).finally(() => backups.end(request.id));
  };
  await expect(quiesced(alpha)).rejects.toThrow(/cannot be frozen: only QEMU and libvirt/);
  await expect(quiesced(beta)).rejects.toThrow(/cannot be frozen: this replica's point/);
  expect([alpha, beta].flatMap(({ parts }) => parts.domains.jobs.list(["backup", "pin"], id))).toEqual([]);
  expect(await alpha.backUp(id)).toMatchObject({
    isFrozen: false,
    notFrozen: expect.stringContaining("only QEMU"),
  });
  await alpha.service.domains.halt(id);
  expect(await quiesced(alpha)).not.toHaveProperty("isFrozen");
});
