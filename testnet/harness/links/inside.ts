/** Lets this process open sockets in another network namespace. They stay there afterwards. */

import { closeSync, openSync } from "node:fs";
import { resolve } from "node:path";
import { systemCalls } from "../../../node/system/libc.ts";
import { SerialQueue } from "../../../storage/queues.ts";

const CLONE_NEWNET = 0x4000_0000;

const calls = systemCalls((libc) => ({ setns: libc.func("int setns(int fd, int kind)") }));
const queue = new SerialQueue();

/**
 * Runs `work` with the main thread in the namespace, given by name or path. Nothing else may open a socket or start a
 * process until it has ended, and it must not call `inside` itself.
 */
export function inside<T>(namespace: string, work: () => Promise<T>): Promise<T> {
  return queue.run(async () => {
    const home = openSync("/proc/thread-self/ns/net", "r");
    const target = openSync(resolve("/run/netns", namespace), "r");
    try {
      if (calls()?.setns(target, CLONE_NEWNET) !== 0)
        throw new Error(`cannot enter ${namespace}: are you root?`);
      return await work();
    } finally {
      calls()?.setns(home, CLONE_NEWNET);
      closeSync(home);
      closeSync(target);
    }
  });
}
