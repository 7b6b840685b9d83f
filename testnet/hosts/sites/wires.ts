/**
 * The process that carries the frames of all uplinks, with their delay and rate. It is a process of its own, so that a
 * busy test delays no frame. Its parent sends `Wire`s, and gets an empty answer to each.
 */

import { carry, type FarLinkOptions, openTap } from "../../bench/wan/far-link.ts";

/** Two taps and the link between them. The first message for `taps` creates them; later ones change the link. */
export type Wire = { taps: readonly [string, string]; link: FarLinkOptions };

const links = new Map<string, FarLinkOptions>();

process.on("message", ({ taps, link }: Wire) => {
  const known = links.get(taps[0]);
  if (known !== undefined) Object.assign(known, link);
  else {
    links.set(taps[0], link);
    const [one, other] = [openTap(taps[0]), openTap(taps[1])];
    carry(one, other, link);
    carry(other, one, link);
  }
  process.send?.({});
});
// An ordinary exit would wait for the threads that read from the taps.
process.on("disconnect", () => process.kill(process.pid, "SIGKILL"));
