/** `sojourn bandwidth`: limits the speed of a migration that runs or waits. */

import type { Command } from "commander";
import type { BandwidthRule } from "../contract/api.ts";
import { formatSize } from "../system/sizes.ts";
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
          () => `the migration of ${printable(done.name)} may send ${inWords(rules)}\n`,
        );
      }),
    );
}

function inWords(rules: readonly BandwidthRule[]): string {
  if (rules.length === 0) return "as much as the network takes";
  return rules
    .map(({ bytesPerSecond, hours }) => {
      const rate = `${formatSize(bytesPerSecond)}/s`;
      return hours === undefined ? rate : `${rate} from ${hours.from}:00 to ${hours.to}:00`;
    })
    .join(", otherwise ");
}
