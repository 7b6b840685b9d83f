/** `sojourn release`: gives a VM of this host back to the tool that managed it before, such as xl. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { Released } from "../contract/api.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { printable } from "./output.ts";

export function addRelease(program: Command): void {
  addApiCommand(program, "release", {
    summary: "stop managing a VM, and keep its disks; the VM must be off, unless libvirt manages it",
    example: "sojourn release web",
  })
    .argument("<vm>", "name or id")
    .action((domain: string, options: ApiOptions) =>
      withClient(options, async (client) => {
        printResult(options, await client.call("release", { domain }), formatReleased);
      }),
    );
}

function formatReleased({ domain, name, vbds, file, lines, replicas }: Released): string {
  const all = [
    `released ${name}: Sojourn does not know it any more`,
    ...vbds.map((vbd) => `  disk ${vbd.name}: ${vbd.path}`),
    ...(file === undefined ? [] : [`  configuration: ${file}`]),
    ...lines.map((line) => `  ${line}`),
    ...replicas.map(
      (host) =>
        `  ${host} keeps an older replica: ${toType`sojourn destroy ${domain} --purge --only-copy`} there deletes it`,
    ),
  ];
  return `${all.map(printable).join("\n")}\n`;
}
