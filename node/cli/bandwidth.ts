/** `sojourn bandwidth`: limits the speed of a migration that runs or waits. */

import type { Command } from "commander";
import type { BandwidthRule } from "../contract/api.ts";
import { bandwidthText } from "../system/bandwidth-text.ts";
import { bandwidth } from "./arguments.ts";
import { type ApiOptions, addApiCommand, callAnywhere, printResult, withClient } from "./command.ts";
import { printable } from "./output.ts";

export function addBandwidth(program: Command): void {
  addApiCommand(program, "bandwidth", {
    summary: "limit what a VM's migration sends from now on, also by the hour",
    example: "sojourn bandwidth web 5MiB@8-18,50MiB",
  })
    .argument("<vm>", "name or id")
    .argument("<size>", "as for `migrate --bandwidth`; `unlimited` ends the limit", bandwidth)
    .action((domain: string, rules: BandwidthRule[], options: ApiOptions) =>
      withClient(options, async (client) => {
        const done = await callAnywhere(client, "bandwidth", { domain, bandwidth: rules });
        printResult(
          options,
          done,
          () => `the migration of ${printable(done.name)} may send ${bandwidthText(rules)}\n`,
        );
      }),
    );
}
