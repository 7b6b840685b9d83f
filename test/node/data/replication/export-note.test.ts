/** Each later owner of an exported VM has to know of the export, or it would not yield to a host that adopts from it. */

import { expect, test } from "vitest";
import { type RunningHost, startHosts } from "../data-hosts.ts";

async function knows({ parts }: RunningHost, id: string): Promise<boolean> {
  return (await parts.metadata.exports.list(id)).length > 0;
}

function noteExport({ parts }: RunningHost, id: string): Promise<void> {
  return parts.metadata.exports.put({ domain: id, generation: 1, number: 1 }, { sync: true });
}

test("the note of an export follows the VM through a migration and to its replicas", async () => {
  const { alpha, beta, gamma } = await startHosts();
  const id = await alpha.create();
  await noteExport(alpha, id);
  await alpha.migrate(id, beta);
  await beta.protect(id, gamma);
  expect([await knows(beta, id), await knows(gamma, id)]).toEqual([true, true]);
});

test("a replica's host learns of an export before its next point, and of none that was not made", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  expect(await knows(beta, id)).toBe(false);
  await noteExport(alpha, id);
  await alpha.parts.replication.exported(await alpha.parts.domains.mine(id));
  await expect.poll(() => knows(beta, id)).toBe(true);
});
