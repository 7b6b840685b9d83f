/** How many daemons this process has started. The test runner reads it, without loading the rest of the harness. */
export const daemonStarts = { count: 0 };
