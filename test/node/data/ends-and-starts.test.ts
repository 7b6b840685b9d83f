/** Another program, such as a hook of libvirt, writes to a disk just after its guest has ended, or just before it runs. */

import { chmodSync, closeSync, openSync, readFileSync, statSync, writeSync } from "node:fs";
import { describe, expect, onTestFinished, test } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { type RunningHost, startHosts } from "./data-hosts.ts";

const FOREIGN = 700;

/** Repeats the write until the file's time shows it: a real program needs longer to start than that clock's tick. */
function writeForeign(path: string): void {
  const timeOf = () => statSync(path, { bigint: true }).mtimeNs;
  const file = openSync(path, "r+");
  for (const before = timeOf(); timeOf() === before; )
    writeSync(file, Buffer.alloc(BLOCK_SIZE_BYTES, 9), 0, BLOCK_SIZE_BYTES, FOREIGN * BLOCK_SIZE_BYTES);
  closeSync(file);
}

/** Only the file's owner or mode changes, as with libvirt itself. */
function relabel(path: string): void {
  chmodSync(path, 0o640);
}

async function connectGuest({ parts: { domains, paths } }: RunningHost, id: string): Promise<NbdClient> {
  const record = await domains.mine(id);
  const { exportName } = domains.vbds.spec(record, await domains.vbds.vbdsOf(record)).vbds[0]!;
  const client = await NbdClient.connect({ unixPath: paths.nbdSocket }, { exportName });
  onTestFinished(() => client.destroy());
  await client.write(0, Buffer.alloc(BLOCK_SIZE_BYTES, 2));
  return client;
}

describe.each([
  { other: writeForeign, byte: 9, method: "hashes" },
  { other: relabel, byte: 0, method: "bitmaps" },
])("$other.name", ({ other, byte, method }) => {
  async function replicated() {
    const { alpha, beta } = await startHosts();
    const id = await alpha.create();
    await alpha.write(id, { block: 0, byte: 1 });
    await alpha.protect(id, beta);
    await alpha.backUp(id);
    const expectFollowed = async () => {
      await alpha.point(id);
      const { folder, readBytes } = await alpha.backUp(id);
      for (const image of [await beta.disk(id), readFileSync(`${folder}/root.raw`)])
        expect([image[0], image[FOREIGN * BLOCK_SIZE_BYTES]]).toEqual([2, byte]);
      if (method === "bitmaps") expect(readBytes).toBe(BLOCK_SIZE_BYTES);
    };
    return { alpha, id, path: await alpha.pathOf(id), expectFollowed };
  }

  test.each(["shutdown", "destroy"] as const)("after a guest's %s", async (end) => {
    const { alpha, id, path, expectFollowed } = await replicated();
    const guest = await connectGuest(alpha, id);
    alpha.hypervisor[end] = async () => {
      alpha.hypervisor[end] = async () => undefined;
      await guest.flush();
      alpha.hypervisor.guests.delete(id);
      other(path);
    };
    await (end === "shutdown" ? alpha.parts.domains.stop(id) : alpha.parts.domains.destroy(id));
    await alpha.parts.domains.start(id);
    await expectFollowed();
  });

  test.each([true, false])("before a guest runs; it writes at once: %s", async (writes) => {
    const { alpha, id, path, expectFollowed } = await replicated();
    await alpha.write(id, { block: 0, byte: 2 });
    await alpha.parts.domains.stop(id);
    alpha.hypervisor.start = async () => {
      other(path);
      alpha.hypervisor.guests.set(id, "running");
      if (writes) await (await connectGuest(alpha, id)).flush();
    };
    await alpha.parts.domains.start(id);
    await expectFollowed();
  });

  test("after the end of the guest that a migration has left behind", async () => {
    const { alpha, beta } = await startHosts();
    const id = await alpha.create();
    await alpha.write(id, { block: 0, byte: 1 });
    const path = await alpha.pathOf(id);
    alpha.hypervisor.destroy = async () => {
      if (alpha.hypervisor.guests.delete(id)) other(path);
    };
    await alpha.migrate(id, beta);
    expect(JSON.stringify(await beta.migrate(id, alpha))).toContain(`"${method}"`);
    expect((await alpha.disk(id))[FOREIGN * BLOCK_SIZE_BYTES]).toBe(0);
  });
});
