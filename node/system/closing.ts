/** Closes files and stores when the work with them ends, however it ends. */

type Closable = { close(): unknown };

/** Returns the resource, and closes it at the end of `closing`. */
export type CloseLater = <Resource extends Closable>(resource: Resource) => Resource;

/** Closes resources with the stack. One that comes too late, such as a slow dial's, is closed at once. */
export function closingWith(stack: AsyncDisposableStack): CloseLater {
  return (resource) => {
    const close = async (): Promise<void> => void (await resource.close());
    if (stack.disposed) close().catch(() => undefined);
    else stack.defer(close);
    return resource;
  };
}

/** Runs `work`. Then closes what it has passed to `later`, the last one first, also if one of them fails. */
export async function closing<T>(work: (later: CloseLater) => Promise<T>): Promise<T> {
  const stack = new AsyncDisposableStack();
  try {
    return await work(closingWith(stack));
  } finally {
    await stack.disposeAsync().catch((error: unknown) => {
      // Several failures come as one error without a useful message.
      throw error instanceof SuppressedError ? error.error : error;
    });
  }
}
