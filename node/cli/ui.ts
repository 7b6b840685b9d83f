/** `sojourn ui`: makes a link to this host's page. The first person who opens the link is signed in. */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Command } from "commander";
import { commandLine } from "../../protocol/command-text.ts";
import type { PageLink } from "../contract/api.ts";
import { homeFolder } from "../system/own-user.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";

export function addUi(program: Command): void {
  addApiCommand(program, "ui", {
    summary: "print a link to this host's page; it is good once, for five minutes",
    example: "sojourn ui --open",
  })
    .option("--view", "only look: the page can start, stop and move nothing")
    .option("--maintain", "the page may also start a maintenance run, which reboots hosts")
    .option("--open", "open the link in this machine's browser")
    .action((options: ApiOptions & { view?: boolean; maintain?: boolean; open?: boolean }) =>
      withClient(options, async (client) => {
        const link = await client.call("page-link", {
          role: options.view ? "view" : options.maintain ? "maintain" : "operate",
        });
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

/** The redirect file is deleted after this time, which is enough for a browser to start and read it. */
const READ_SECONDS = 30;

/**
 * Opens a secret link in the browser, without showing it to other users of this machine. All users can
 * see a browser's arguments in the process list. So the browser gets a file that only its owner can read, and that
 * redirects to the link. The file is removed half a minute later.
 */
function openSecretLink(url: string): void {
  const file = writeRedirect(url);
  const program = process.platform === "darwin" ? "open" : "xdg-open";
  const browser = spawn(program, [file], { stdio: "ignore", detached: true });
  browser.on("error", ({ message }) => {
    rmSync(file, { force: true });
    process.stderr.write(`sojourn: no browser was opened (${message})\n`);
  });
  browser.unref();
  const remove = ["-c", `sleep ${READ_SECONDS}; rm -f "$0"`, file];
  spawn("sh", remove, { stdio: "ignore", detached: true }).unref();
}

function writeRedirect(url: string): string {
  const safe = url.replace(/["&<>]/g, (character) => `&#${character.charCodeAt(0)};`);
  const head = `<meta charset="utf-8">\n<meta http-equiv="refresh" content="0;url=${safe}">`;
  const text = `<!doctype html>\n${head}\n<title>Sojourn</title>\n`;
  const write = (folder: string): string => {
    const file = join(folder, `sojourn-${randomUUID()}.html`);
    writeFileSync(file, text, { flag: "wx", mode: 0o600 });
    return file;
  };
  try {
    // Browsers in a sandbox, such as Ubuntu's, can read the home folder, but neither /tmp nor hidden files.
    return write(homeFolder());
  } catch {
    return write(tmpdir());
  }
}
