import { expect, it } from "vitest";
import { replicaObstacles } from "../../../node/api/hypervisor-differences.ts";
import type { HostAsker } from "../../../node/control/peers/host-requests.ts";
import { differencesHere } from "../../../node/hypervisors/xen/host-comparison.ts";
import { Xl } from "../../../node/hypervisors/xen/xl.ts";
import type { Needy } from "../../../node/ipc/data-side.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";

const HERE = { xl: new Xl("false"), host: { xl: "false", kernelFolder: "/none", configFolder: "/none" } };
const ask = async () =>
  ({
    differences: ({ domain, needs }: Needy) => differencesHere(HERE, domain, needs),
  }) as unknown as HostAsker;

function vmOn(bridge: string): DomainRecord {
  const config = JSON.stringify({ vifs: [{ mac: "00:16:3e:00:00:01", bridge }] });
  return { hypervisor: "xen", config } as DomainRecord;
}

it("names the bridge that the host of a Xen VM's replica lacks", async () => {
  expect(await replicaObstacles(vmOn("br-none"), ask)).toEqual([
    expect.stringContaining("no bridge br-none"),
  ]);
  expect(await replicaObstacles(vmOn("lo"), ask)).toEqual([]);
});

it("says nothing about a host that is away", async () => {
  expect(await replicaObstacles(vmOn("br-none"), () => Promise.reject(new Error("away")))).toEqual([]);
});
