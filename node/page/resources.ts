/**
 * Keeps the daemon's answers that the page shows, one for each address. While an answer is on the screen, the page
 * requests it again when the event stream reports a change. If there is no stream, the page does so every few
 * seconds.
 */

import { type Signal, signal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { ask, contact, Refused } from "./client.ts";
import { session } from "./session.ts";

export type Known<T> = { value?: T; problem?: Refused; atMs?: number; askedAtMs: number };

type Resource = {
  known: Signal<Known<unknown>>;
  viewers: number;
  isAsking: boolean;
  everyMs: number;
  /** True if something has changed since this answer was requested. */
  isOld: boolean;
  tookMs: number;
};

const resources = new Map<string, Resource>();
const EVERY_MS = 4_000;
const STREAMING_EVERY_MS = 30_000;
/** These answers are expensive, so events do not make them outdated. Their views say how often they are read. */
const UNSTREAMED = /\/(?:plan|map|rates)(?:\?|$)/;
const KEPT_MAX = 50;
/**
 * Before an answer is read again, wait this many times as long as the last one took. In a large cluster something
 * changes all the time, and reading would never stop.
 */
const REST_PER_ANSWER = 10;
/** An answer that takes less than this is read again at once. */
const QUICK_MS = 1_000;

/**
 * Returns the daemon's answer for an address. The component is drawn again whenever the answer changes. If `path` is
 * undefined, nothing is requested.
 */
export function useResource<T>(path: string | undefined, everyMs = EVERY_MS): Known<T> {
  const resource = path === undefined ? undefined : resourceOf(path, everyMs);
  useEffect(() => {
    if (resource === undefined || path === undefined) return;
    resource.viewers += 1;
    void read(path, resource);
    return () => {
      resource.viewers -= 1;
    };
  }, [resource]);
  return (resource?.known.value ?? { askedAtMs: 0 }) as Known<T>;
}

/**
 * Like `useResource`, for an address that changes while the user types. Returns the previous answer until the new one
 * has arrived.
 */
export function useLatest<T>(path: string): Known<T> {
  const known = useResource<T>(path);
  const latest = useRef(known);
  if (known.value !== undefined || known.problem !== undefined) latest.current = known;
  return latest.current;
}

/** Stores an answer that has arrived with an event, without a request. */
export function put(path: string, value: unknown): void {
  const resource = resources.get(path);
  if (resource !== undefined) resource.known.value = { value, atMs: Date.now(), askedAtMs: Date.now() };
}

/** Changes a stored answer without asking the daemon. */
export function edit<T>(path: string, change: (value: T) => T): void {
  const known = resources.get(path)?.known;
  if (known?.value.value !== undefined)
    known.value = { ...known.value, value: change(known.value.value as T) };
}

/** Reads everything again that is on the screen, for example after a command. */
export function refresh(): void {
  for (const [path, resource] of resources) if (resource.viewers > 0) void read(path, resource);
}

/** Marks all answers as outdated. Those on the screen are read again soon. */
export function grewOld(): void {
  for (const [path, resource] of resources) resource.isOld ||= !UNSTREAMED.test(path);
  readWhatIsDue();
}

function resourceOf(path: string, everyMs: number): Resource {
  let resource = resources.get(path);
  if (resource === undefined) {
    for (const [old, { viewers }] of resources) {
      if (resources.size >= KEPT_MAX && viewers === 0) resources.delete(old);
    }
    const known = signal({ askedAtMs: Date.now() });
    resource = { known, everyMs, viewers: 0, isAsking: false, isOld: false, tookMs: 0 };
    resources.set(path, resource);
  }
  return resource;
}

async function read(path: string, resource: Resource): Promise<void> {
  if (!session.value) return;
  resource.isOld = resource.isAsking;
  if (resource.isAsking) return;
  resource.isAsking = true;
  const { known } = resource;
  const beganAtMs = performance.now();
  try {
    const value = await ask(path);
    known.value = { value, atMs: Date.now(), askedAtMs: known.value.askedAtMs };
  } catch (error) {
    // If the daemon does not answer at all, keep the old answer on the screen. The page then shows how old it is.
    if (error instanceof Refused)
      known.value = { problem: error, atMs: Date.now(), askedAtMs: known.value.askedAtMs };
  } finally {
    resource.isAsking = false;
    resource.tookMs = performance.now() - beganAtMs;
    if (resource.isOld) setTimeout(readWhatIsDue);
  }
}

/**
 * The present time, from which the page computes ages. It changes every second, but only while the page is visible.
 */
export const now = signal(Date.now());

/** True while the event stream is open. It reports all changes, so answers are then read again only rarely. */
export const isStreaming = signal(false);

function readWhatIsDue(): void {
  if (document.hidden) return;
  const isLost = contact.value.lostSinceMs !== undefined;
  for (const [path, resource] of resources) {
    const { known, viewers, everyMs, isOld, isAsking, tookMs } = resource;
    const isStreamed = isStreaming.value && !UNSTREAMED.test(path);
    const unaskedMs = isLost ? EVERY_MS : isStreamed ? Math.max(everyMs, STREAMING_EVERY_MS) : everyMs;
    const waitMs = isOld && !isLost ? Math.max(0, tookMs - QUICK_MS) * REST_PER_ANSWER : unaskedMs;
    if (viewers > 0 && !isAsking && Date.now() - (known.value.atMs ?? 0) >= waitMs) void read(path, resource);
  }
}

setInterval(() => {
  if (document.hidden) return;
  now.value = Date.now();
  readWhatIsDue();
}, 1000);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) refresh();
});
