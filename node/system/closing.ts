/** Closes files and stores when the work with them ends, however it ends. */

type Closable = { close(): unknown };

/** Registers the resource to be closed when `closing` ends, and returns it. */
export type CloseLater = <Resource extends Closable>(resource: Resource) => Resource;

/** Returns a function that adds resources to the stack. If the stack is already disposed, it closes them at once. */
export function closingWith(stack: AsyncDisposableStack): CloseLater {
  return (resource) => {
    const close = async (): Promise<void> => void (await resource.close());
    if (stack.disposed) close().catch(() => undefined);
    else stack.defer(close);
    return resource;
  };
}

/** Runs `work`, then closes the resources passed to `later` in reverse order, even if a close fails. */
export async function closing<T>(work: (later: CloseLater) => Promise<T>): Promise<T> {
  const stack = new AsyncDisposableStack();
  try {
    return await work(closingWith(stack));
  } finally {
    await stack.disposeAsync().catch((error: unknown) => {
      // Unwrap a SuppressedError: it combines several failures, but has no useful message.
      throw error instanceof SuppressedError ? error.error : error;
    });
  }
}
