/** Waits for another process: checks again and again, up to a time limit. */

/** Each look costs the daemons CPU time. So the pause between two looks is a share of the time that has passed. */
const POLL = { share: 0.1, msMin: 25, msMax: 500 };
/** How long to wait by default. On a busy machine, the disk alone may hang for a large part of this time. */
const WAIT_MAX_MS = 120_000;

/**
 * Calls `look` again and again, and returns its first result that is neither undefined nor false. Throws if there is
 * none within the time limit.
 */
export async function until<T>(
  what: string,
  look: () => T | false | undefined | Promise<T | false | undefined>,
  { timeoutMs = WAIT_MAX_MS, everyMs }: { timeoutMs?: number; everyMs?: number } = {},
): Promise<T> {
  const begunMs = performance.now();
  for (;;) {
    const found = await look();
    if (found !== undefined && found !== false) return found;
    const waitedMs = performance.now() - begunMs;
    if (waitedMs > timeoutMs) throw new Error(`${what}: not within ${timeoutMs} ms`);
    await pause(everyMs ?? Math.min(POLL.msMax, Math.max(POLL.msMin, waitedMs * POLL.share)));
  }
}

export async function within<T>(what: string, promise: Promise<T>, timeoutMs = WAIT_MAX_MS): Promise<T> {
  let timer: NodeJS.Timeout | undefined;
  const late = new Promise<never>((_, reject) => {
    timer = setTimeout(() => reject(new Error(`${what}: not within ${timeoutMs} ms`)), timeoutMs);
  });
  try {
    return await Promise.race([promise, late]);
  } finally {
    clearTimeout(timer);
  }
}

/** Waits for a fixed time. Use it only for the length of an outage, never to wait for an event. */
export function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
