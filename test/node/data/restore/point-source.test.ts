/** Tests how a VM's host reads a recovery point that another host keeps. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { openRemotePoint, servePoints } from "../../../../node/data/restore/point-source.ts";
import {
  digestsOfPiece,
  type RestoreSource,
  unpackPiece,
} from "../../../../node/data/restore/restore-source.ts";
import { type CloseLater, closing } from "../../../../node/system/closing.ts";
import { ID, TwoHosts } from "../replication/two-hosts.ts";

let hosts: TwoHosts;
beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  await servePoints({ ...hosts.beta.parts, points: hosts.points });
  for (let block = 0; block < 64; block++) await hosts.write(0, block, block + 1);
  await hosts.send();
});
afterEach(() => hosts.stop());

async function open(later: CloseLater): Promise<RestoreSource> {
  const address = await hosts.alpha.parts.addressOf("beta");
  return openRemotePoint(hosts.alpha.network, { address, hostName: "beta", domain: ID, point: "3.1" }, later);
}

test("only what differs from the present disk travels, and newer points do not displace the one that is read", () =>
  closing(async (later) => {
    const [wanted] = hosts.alpha.disks();
    const source = await open(later);
    await hosts.write(0, 9, 200);
    await hosts.send();
    const [present] = hosts.alpha.disks();
    const packed = await source.read(0, 0, digestsOfPiece(present!));
    expect(packed.length).toBeLessThan(17 << 10);
    expect(wanted!.equals(unpackPiece(packed, wanted!.length, present))).toBe(true);
    await source.confirm();
  }));

test("a host that does not own the VM gets nothing of its points", async () => {
  const { domains } = hosts.beta.metadata;
  await domains.put({ ...(await domains.get(ID))!, generation: 4, owner: "gamma" }, { sync: true });
  await expect(closing(open)).rejects.toThrow("no replica of the VM that comes from this host");
});
