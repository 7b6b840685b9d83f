/** `overtake a stop with virsh start`: the VM is started, and writes, while `sojourn stop` still flushes its disk. */

import { existsSync, rmSync, writeFileSync } from "node:fs";
import { pause, until } from "../../../../harness/waiting.ts";
import { command, OWNER, step } from "../../steps.ts";
import { untilPoint } from "../checks.ts";
import { NAME } from "../model.ts";
import type { Action } from "../operator.ts";

/** The guest ignores its power button. This write to its ACPI port turns the machine off, as a guest's last step does. */
const POWER_OFF = { execute: "human-monitor-command", arguments: { "command-line": "o /h 0x604 0x2000" } };
/** So long the disk is slow at most. A start may rightly wait for it. */
const SLOW_MS = 8000;
/** How long the guest takes to shut down. */
const SHUTDOWN_MS = 1500;

const overtake: Action = {
  verb: "overtake",
  weight: ({ receivers }) => (receivers.length > 0 ? 4 : 1),
  draw: (_, dice) => step(OWNER, `overtake a stop with ${dice.pick(["virsh", "virsh", "sojourn"])} start`),
  isPossible: (model, { host }) => model.isActive && host === model.owner && model.job === undefined,
  async run(operator, { host, words }) {
    const { site, model, guest } = operator;
    const [hold, held] = ["hold", "held"].map(
      (end) => `${site.hosts.path(host, model.disks[0]!.path)}.${end}`,
    );
    const start = step(host, `${words.at(-2)} start ${NAME}`);
    writeFileSync(hold!, "");
    let isStopped = false;
    const stopping = operator.type(command(host, `stop ${NAME}`)).finally(() => (isStopped = true));
    const startAndWrite = async (): Promise<void> => {
      if ((await operator.type(start)).code !== 0) return;
      model.isRunning = true;
      await guest.write();
    };
    let starting: Promise<void>;
    try {
      await pause(SHUTDOWN_MS);
      // QEMU may end before it answers.
      await site
        .libvirt(host)
        .monitorCommand(model.uuid, JSON.stringify(POWER_OFF))
        .catch(() => undefined);
      await until("the flush after the guest's end", () => isStopped || existsSync(held!));
      operator.note(isStopped ? "stop has not flushed the disk" : "stop waits for its flush");
      model.ended();
      starting = startAndWrite();
      await Promise.race([starting, pause(SLOW_MS)]);
    } finally {
      for (const file of [hold!, held!]) rmSync(file, { force: true });
    }
    const [output] = await Promise.all([stopping, starting]);
    // Refusing the early start is right, if the VM can be started afterwards.
    if (!model.isRunning) await operator.type(start, { mustWork: true });
    model.isRunning = true;
    const sinceMs = Date.now();
    for (const receiver of model.receivers) await untilPoint(operator, receiver, sinceMs);
    return output;
  },
};

export const EARLY_START_ACTIONS: readonly Action[] = [overtake];
