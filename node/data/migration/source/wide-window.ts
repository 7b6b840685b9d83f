/** Sizes the messages and the window of pre-copy while lanes take wide messages (PROTOCOL.md §2.11). */

import { BLOCKS_PER_MESSAGE_MAX, WIDE_BLOCKS_MAX } from "../../../../protocol/limits.ts";
import type { SourceContext } from "../../../../protocol/source.ts";

/** The default of `migration.inFlightBlocksMax`. Any other value is the operator's choice, and does not grow. */
const USUAL_BLOCKS = 4096;
const GROWTH_MAX = 4;
/** A window holds at least this many messages, so that reading, sending and writing overlap. */
const MESSAGES_MIN = 8;

export function wideWindow(
  configuredBlocks: number,
  lanes: number,
): Required<Pick<SourceContext, "inFlightBlocksMax" | "messageBlocksMax">> {
  const growth = configuredBlocks === USUAL_BLOCKS ? Math.min(GROWTH_MAX, 1 + lanes) : 1;
  const inFlightBlocksMax = growth * configuredBlocks;
  const blocks = Math.max(BLOCKS_PER_MESSAGE_MAX, Math.floor(inFlightBlocksMax / MESSAGES_MIN));
  return { inFlightBlocksMax, messageBlocksMax: Math.min(WIDE_BLOCKS_MAX, blocks) };
}
