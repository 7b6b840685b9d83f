/** Closes files and stores when the work with them ends, however it ends. */

type Closable = { close(): unknown };

/** Returns the resource, and closes it at the end of `closing`. */
export type CloseLater = <Resource extends Closable>(resource: Resource) => Resource;

/** Runs `work`. Then closes what it has passed to `later`, the last one first. */
export async function closing<T>(work: (later: CloseLater) => Promise<T>): Promise<T> {
  const resources: Closable[] = [];
  try {
    return await work((resource) => {
      resources.push(resource);
      return resource;
    });
  } finally {
    for (const resource of resources.toReversed()) await resource.close();
  }
}
