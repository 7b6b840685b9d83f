/** Says whether the link is so slow that it saves time to ask which data the destination already has. */

import { coreSlowness } from "../../system/core-speed.ts";
import type { Pace } from "../../transport/network.ts";
import type { RateLimiter } from "./rate-limiter.ts";

/**
 * On a link that is faster than this, hashing a block and looking for it takes as long as sending it. On a host with a
 * slower processor, this limit is lower.
 */
const LINK_BYTES_PER_SECOND_MAX = 30e6;

/** Comparing a page with its older version is this many times faster than hashing it and looking for it. */
const COMPARING_SPEED = 5;

/** The same for comparing a page with a kept one by their tags. */
const TAGGING_SPEED = 10;

/** A shaped link may exceed its rate by this factor for a moment. */
const PROOF_MARGIN = 1.5;

/** Whether comparing pages with their older versions is faster than sending them: up to a little over 1 Gbit/s. */
export function isSlowerThanComparing(
  link: Pace | undefined,
  limiter: Pick<RateLimiter, "bytesPerSecond">,
  slowness = coreSlowness(),
): boolean {
  return isSlow(link, limiter, slowness / COMPARING_SPEED);
}

/** Whether the link is known to carry a page sooner than both hosts can compare its tags: from 2.4 Gbit/s on. */
export function isFasterThanTagging(
  link: Pace | undefined,
  limiter: Pick<RateLimiter, "bytesPerSecond">,
  slowness = coreSlowness(),
): boolean {
  if (link === undefined || link.isAssumed) return false;
  return !isSlow({ bytesPerSecond: link.bytesPerSecond }, limiter, slowness / TAGGING_SPEED);
}

/** Whether a link that has carried data at this rate is clearly not slow, whatever the kernel has measured. */
export function hasProvedFast(
  carriedBytesPerSecond: number,
  limiter: Pick<RateLimiter, "bytesPerSecond">,
  slowness = coreSlowness(),
): boolean {
  return !isSlow({ bytesPerSecond: carriedBytesPerSecond / PROOF_MARGIN }, limiter, slowness);
}

export function isSlow(
  link: Pace | undefined,
  limiter: Pick<RateLimiter, "bytesPerSecond">,
  slowness = coreSlowness(),
): boolean {
  // Within one site, ignore a speed measured while the link waited for data: it shows busy hosts, not a slow link.
  const isKnown = link !== undefined && !(link.isAtLeast && link.isNear);
  const pace = Math.min(isKnown ? link.bytesPerSecond : Number.POSITIVE_INFINITY, limiter.bytesPerSecond);
  return pace * slowness <= LINK_BYTES_PER_SECOND_MAX;
}

/**
 * Returns the better estimate of a link's speed from two connections on the same route. Prefers `own`, because the
 * link's load may have changed since `other` was measured.
 */
export function paceFrom(own: Pace | undefined, other: Pace | undefined): Pace | undefined {
  if (own === undefined || own.isAssumed) return other ?? own;
  if (!own.isAtLeast || other === undefined || other.isAssumed) return own;
  return own.bytesPerSecond > other.bytesPerSecond ? own : other;
}
