/** The types with which `Cluster` describes its changes to other components of the daemon. */

/** Describes a change of the cluster's members or secrets, for the code that tells the other hosts. */
export type ClusterChange = {
  /** Signed statements about members, such as a revocation, that other members may not have yet. */
  readonly news: readonly Uint8Array[];
  /** The host that sent this change here, and so need not be told about it. */
  readonly from: string | undefined;
  readonly secrets: boolean;
  /**
   * True if there are new statements that an operator signed. (A cluster may have an operator's key, which no host
   * has. Then only this key can admit and revoke hosts.)
   */
  readonly operator?: boolean;
};

/**
 * The result of reading the statements that another host sent. `added`: the number of new ones. `refused`: the reason
 * for each refused one. `wrong`: the number of refused ones that no honest host would send.
 */
export type Learned = { readonly added: number; readonly refused: readonly string[]; readonly wrong: number };

/**
 * How signed statements arrived. `gossip`: the other members receive them too. `comparison`: this host found them by
 * comparing member lists with one peer, so other members may lack them.
 */
export type HeardBy = "gossip" | "comparison";
