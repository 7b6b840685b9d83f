/** `set --cpu-common`: asks the hosts for their processors, and gives a VM what all of them have. */

import { messageOf } from "../../../protocol/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Api } from "../../contract/api.ts";
import { usage } from "../../errors/errors.ts";
import type { CpuOffer } from "../../hypervisors/hypervisor.ts";
import type { ApiDeps } from "../deps.ts";

const ANSWER_MS = 60_000;
const ASKED_AT_ONCE = 16;

/** `named`: the other hosts that count. By default, all members that have the VM's hypervisor do. */
export async function setCommonCpu(
  deps: ApiDeps,
  { id, name, hypervisor }: DomainRecord,
  named: readonly string[] | undefined,
): Promise<Api["set"]["result"]> {
  const { data, membership, peers, self } = deps;
  const own = await data().domains.cpuOffer(hypervisor);
  if (own === undefined)
    throw usage(`--cpu-common is for VMs of Xen and libvirt, and ${name} is one of ${hypervisor}`);
  const members = [
    self,
    ...membership.views().flatMap(({ host, status }) => (status === "left" ? [] : host)),
  ];
  const find = (query: string): string[] => {
    const found = members.filter((host) => host === query || peers.nameOf(host) === query);
    if (found.length === 0) throw usage(`there is no host ${query}: \`sojourn hosts\` lists them`);
    return found;
  };
  const waiting = [...new Set(named?.flatMap(find) ?? members)].filter((host) => host !== self);
  const offers: CpuOffer[] = [{ hostName: peers.nameOf(self), offer: own }];
  while (waiting.length > 0) {
    const asked = waiting.splice(0, ASKED_AT_ONCE).map((host) => offerOf(deps, host, hypervisor));
    offers.push(...(await Promise.all(asked)).flat());
  }
  const notes = await data().domains.setCommonCpu(id, offers);
  const compared = `compared the processors of ${offers.map(({ hostName }) => hostName).join(", ")}`;
  return { domain: id, name, notes: [compared, ...notes] };
}

/** Empty if the host lacks the hypervisor. */
async function offerOf({ peers }: ApiDeps, host: string, hypervisor: string): Promise<CpuOffer[]> {
  const hostName = peers.nameOf(host);
  try {
    const asker = await peers.ask(host);
    const { offer } = await asker.ask("cpu", { hypervisor }, AbortSignal.timeout(ANSWER_MS));
    return offer === undefined ? [] : [{ hostName, offer }];
  } catch (error) {
    throw usage(
      `${hostName} did not describe its processor (${messageOf(error)}): start or update it, or choose other hosts with --cpu-hosts`,
    );
  }
}
