/** Wires `Recovery` to the components of a running daemon through which it asks other hosts. */

import type { DataSide, RecoverySide, StatusSide } from "../../ipc/data-side.ts";
import { hostSigner } from "../../transport/host-signer.ts";
import type { Identity } from "../../transport/identity.ts";
import type { ClusterView } from "../cluster-view.ts";
import type { ControlDeps } from "../deps.ts";
import { FirstAnswers } from "../placement/first-answers.ts";
import type { AdoptionDeps } from "./adoption-checks.ts";
import { pointsAsker } from "./copies.ts";
import { CustodyKeeper } from "./custody-keeper.ts";
import { RecoveryAsker } from "./requests.ts";
import type { RivalsDeps } from "./rivals.ts";

export type RecoveryDeps = AdoptionDeps &
  ControlDeps<"self" | "hostName" | "metadata" | "log"> & {
    dataDir: string;
    asker: RecoveryAsker;
    custody: CustodyKeeper;
    data(): { recovery: RecoverySide; status: Pick<StatusSide, "reportAll"> };
    /** Automatic failover, which may refuse an adoption: see `Failover`. Absent if no VM can fail over here. */
    failover?(): {
      beforeAdoption(id: string): Promise<number>;
      adopting<T>(id: string, adopt: () => Promise<T>): Promise<T>;
    };
    isMember(host: string): boolean;
    isTwice(host: string): boolean;
    /** Whether this host knows that the cluster has excluded it. It learns that when it dials a member. */
    isExcluded(): boolean;
    /**
     * Returns the hosts that say they own the VM. The one with the highest generation (a number that grows with each
     * move) comes first.
     */
    claimants(domain: string): readonly { host: string; generation: number }[];
    /** Returns other members' VMs that are the same machine under another id, because one was restored from a backup. */
    relativesOf(domain: string): readonly { domain: string; hostName: string }[];
    /** See `HostPlacements.removedIn`. */
    removedIn(domain: string): number;
    members: RivalsDeps["members"];
    ownPast: RivalsDeps["ownPast"];
    laterStay: RivalsDeps["laterStay"];
    /** Returns the id and name of a VM if some host says that it has the VM. */
    heardOf(query: string): { id: string; name: string } | undefined;
  };

/** The daemon components that `Recovery` depends on, besides the connections with other hosts. */
export type LocalDeps = Pick<
  RecoveryDeps,
  "hostName" | "dataDir" | "metadata" | "clock" | "log" | "failover" | "isExcluded"
> & {
  identity: Identity;
  data(): Pick<DataSide, "replication" | "recovery" | "status">;
};

export function recoveryParts(
  {
    links,
    peers,
    placements,
    membership,
    labels,
  }: Pick<ClusterView, "labels" | "links" | "peers" | "placements" | "membership">,
  { identity, ...deps }: LocalDeps,
): RecoveryDeps {
  const { hostName, metadata, log } = deps;
  const { hostId: self, privateKey } = identity;
  const asker = new RecoveryAsker(links);
  const members = (): string[] => [
    ...new Set([...membership.active(), ...peers.views().map(({ host }) => host)]),
  ];
  const answers = new FirstAnswers({ members, ask: (host) => placements.ask(host) });
  placements.onAnswer((host) => answers.answered(host));
  return {
    ...deps,
    self,
    asker,
    custody: new CustodyKeeper({
      self,
      metadata,
      asker,
      sign: hostSigner(privateKey),
      log,
      onFetched: (domain) => labels.follow(domain),
    }),
    nameOf: (host) => (host === self ? hostName : peers.nameOf(host)),
    isMember: (host) => membership.isMember(host),
    members,
    isTwice: (host) => membership.isTwice(host),
    isAlive: (host) => membership.statusOf(host) === "alive",
    living: () => membership.active(),
    pointsOf: pointsAsker({ self, links, data: deps.data }),
    claimants: (domain) => {
      const view = placements.view(domain);
      return view === undefined ? [] : [view.claim, ...view.others];
    },
    relativesOf: (domain) => placements.relativesOf(domain),
    removedIn: (domain) => placements.removedIn(domain),
    copiesOf: (domain) => {
      const { host: owner, replicas = [] } = placements.view(domain)?.claim ?? {};
      const others = replicas.filter(({ host }) => host !== owner);
      return others.toSorted((a, b) => b.generation - a.generation).map(({ host }) => host);
    },
    heardOf: (query) => {
      const claim = placements.find(query)?.claim;
      return claim === undefined ? undefined : { id: claim.domain, name: claim.name };
    },
    ownPast: () => answers.wait(),
    laterStay: (domain, generation) => placements.laterStay(domain, generation),
  };
}
