/** `sojourn console`: connects the terminal with the guest's serial console, until the user presses Ctrl-]. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import type { Duplex } from "node:stream";
import type { Command } from "commander";
import type { ControlClient } from "../contract/client.ts";
import { consoleOf } from "../hypervisors/guest-console.ts";
import { type ApiOptions, addCommand, addressOption, withClient } from "./command.ts";
import { openFarStream } from "./far-stream.ts";
import { printable } from "./output.ts";

/** The key that ends the console: Ctrl-], as in `xl console` and `virsh console`. */
const ESCAPE = 0x1d;

export function addConsole(program: Command): void {
  addressOption(
    addCommand(program, "console", {
      summary: "connect this terminal to a guest's serial console; Ctrl-] ends that",
      example: "sojourn console web",
    }),
  )
    .alias("attach")
    .argument("<vm>", "name or id")
    .action((domain: string, options: ApiOptions) => withClient(options, (client) => attach(client, domain)));
}

async function attach(client: ControlClient, domain: string): Promise<void> {
  const { hostName } = await client.call("info", {});
  const shown = await client.call("show", { domain });
  if (shown.hostName !== hostName) {
    const { stream, ended } = await openFarStream(client, "console", { domain: shown.id });
    await serialConsole(shown.name, stream);
    await ended;
    return;
  }
  const found = consoleOf(shown);
  if ("command" in found) return theirConsole(...found.command, found.knownAs);
  const socket = connect(found.socketPath);
  await once(socket, "connect");
  await serialConsole(shown.name, socket);
}

async function theirConsole(command: string, ...args: readonly string[]): Promise<void> {
  const child = spawn(command, args, { stdio: "inherit" });
  const [code] = (await once(child, "exit")) as [number | null];
  process.exitCode = code ?? 1;
}

async function serialConsole(name: string, socket: Duplex): Promise<void> {
  const { stdin, stdout, stderr } = process;
  if (stdin.isTTY) {
    // In raw mode, every key reaches the guest at once, including Ctrl-C.
    stdin.setRawMode(true);
    stderr.write(`connected to ${printable(name)}; Ctrl-] ends this, and the guest goes on\r\n`);
  }
  stdin.on("data", (typed: Buffer) => {
    const end = stdin.isTTY ? typed.indexOf(ESCAPE) : -1;
    if (socket.writableEnded) {
      // A second Ctrl-] gives the terminal back, although the other host does not answer.
      if (end >= 0) socket.destroy();
      return;
    }
    socket.write(end < 0 ? typed : typed.subarray(0, end));
    if (end >= 0) socket.end();
  });
  stdin.on("end", () => socket.end());
  socket.pipe(stdout, { end: false });
  try {
    await once(socket, "close");
  } finally {
    if (stdin.isTTY) stdin.setRawMode(false);
    stdin.pause();
  }
  if (stdin.isTTY) stderr.write("\n");
}
