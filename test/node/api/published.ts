/** Returns the lookups of `HostPlacements` for a fixed list of VMs. */
export function published<View extends { claim: { domain: string; name: string } }>(
  views: () => readonly View[],
) {
  return {
    views,
    view: (id: string): View | undefined => views().find(({ claim }) => claim.domain === id),
    named: (name: string): View[] => views().filter(({ claim }) => claim.name === name),
    laterStay: (): undefined => undefined,
  };
}
