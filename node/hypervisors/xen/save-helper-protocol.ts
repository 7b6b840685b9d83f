/**
 * What the daemon and save-helper.ts say to each other. Before the first pass over the memory, and after each pass, the
 * helper writes a count record into the stream, and waits for an order. So the daemon reads a count exactly when it has
 * read the pass. It leaves these records out of what it sends.
 */

/** A record in libxc's format. Its body is the number of dirty pages, as a u32 with padding. */
export const COUNT_RECORD = { type: 0xd34a524e, bodyBytes: 8 } as const;

/** An order is one byte. `count` asks for another count record. */
export const ORDERS = { count: 1, pass: 2, suspend: 3 } as const;
export type Order = keyof typeof ORDERS;

/** The helper inherits the socket for the orders through xl. If it closes, the helper gives up, and the guest runs on. */
export const ORDERS_FD = 4;

/** With this argument and a domid, the helper only turns that guest's dirty page log off. */
export const STOP_LOG = "--stop-log";
