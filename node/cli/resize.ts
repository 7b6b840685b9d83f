/** `sojourn resize`: enlarges a disk. */

import type { Command } from "commander";
import { formatSize } from "../system/sizes.ts";
import { size } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { printable } from "./output.ts";

export function addResize(program: Command): void {
  addApiCommand(program, "resize", {
    summary:
      "enlarge a disk, raw or qcow2; a guest that runs sees it at once. A device, such as an LV, has to be enlarged first. Replicas follow with the next migration",
    example: "sojourn resize web root 64GiB",
  })
    .argument("<vm>", "name or id")
    .argument("<disk>", "the disk's name, as `sojourn show` has it")
    .argument("<size>", "what the guest sees afterwards, such as 64GiB; never less than before", size)
    .action((domain: string, vbd: string, sizeBytes: number, options: ApiOptions) =>
      withClient(options, async (client) => {
        const done = await client.call("resize", { domain, vbd, sizeBytes });
        printResult(
          options,
          done,
          () => `${printable(done.vbd)} of ${printable(done.name)} has ${formatSize(done.sizeBytes)}\n`,
        );
      }),
    );
}
