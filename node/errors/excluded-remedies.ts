/** The ways out for a host that the cluster has excluded. Several messages name them. */

export function joinAgain(dataDir: string): string {
  return `\`sojourn join\` again; a host that was itself revoked must first stop its daemon, and move host.key out of ${dataDir}`;
}

/** Follows the text of `joinAgain`. */
export const STAY_OUT =
  "To stay out of the cluster, move cluster.json out too, and type `sojourn init` in place of `join`";
