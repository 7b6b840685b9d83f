/** `sojourn ui`: makes a link to this host's page. The first person who opens the link is signed in. */

import type { Command } from "commander";
import { commandLine } from "../../protocol/command-text.ts";
import type { PageLink } from "../contract/api.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { openSecretLink } from "./open-link.ts";

export function addUi(program: Command): void {
  addApiCommand(program, "ui", {
    summary: "print a link to this host's page; it is good once, for five minutes",
    example: "sojourn ui --open",
  })
    .option("--view", "only look: the page can start, stop and move nothing")
    .option("--open", "open the link in this machine's browser")
    .action((options: ApiOptions & { view?: boolean; open?: boolean }) =>
      withClient(options, async (client) => {
        const link = await client.call("page-link", { role: options.view ? "view" : "operate" });
        printResult(options, link, (made) => formatLink(made, process.env.SSH_CONNECTION));
        if (options.open) openSecretLink(link.url);
      }),
    );
}

/**
 * Formats the link. If the user is logged in by ssh, adds the command that makes the link work on his own machine.
 * `ssh` is the value of SSH_CONNECTION, which has the addresses and ports of both ends.
 */
export function formatLink({ url }: PageLink, ssh: string | undefined): string {
  const { protocol, hostname, port } = new URL(url);
  const server = ssh?.split(" ")[2];
  if (server === undefined || protocol === "https:") return `${url}\n`;
  const tunnel = commandLine`ssh -N -L ${`${port}:${hostname}:${port}`} ${server}`;
  return `${url}\nYou came by ssh. On your own machine first: ${tunnel}\n`;
}
