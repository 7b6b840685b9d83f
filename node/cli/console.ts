/** `sojourn console`: connects the terminal with the guest's serial console, until the user presses Ctrl-]. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import type { Command } from "commander";
import { NodeError } from "../errors/errors.ts";
import { traitsOf } from "../hypervisors/kinds.ts";
import { type ApiOptions, addCommand, addressOption } from "./command.ts";
import { type GuestHere, guestHere } from "./guest-here.ts";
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
    .action(async (domain: string, options: ApiOptions) => {
      const guest = await guestHere(options, domain);
      if (guest.state !== "running") {
        throw new NodeError("DOMAIN_STATE", { domain: guest.name, state: guest.state, wanted: "running" });
      }
      const { hypervisor, knownAs } = guest;
      const { consoleCommand } = traitsOf(hypervisor);
      if (consoleCommand === undefined) await serialConsole(guest);
      else await theirConsole(...consoleCommand, knownAs);
    });
}

async function theirConsole(command: string, ...args: readonly string[]): Promise<void> {
  const child = spawn(command, args, { stdio: "inherit" });
  const [code] = (await once(child, "exit")) as [number | null];
  process.exitCode = code ?? 1;
}

async function serialConsole({ name, hypervisor, consoleSocket }: GuestHere): Promise<void> {
  if (consoleSocket === undefined) {
    const reason = `${name} has no serial console: ${hypervisor} guests have none, or another program started its QEMU`;
    throw new NodeError("USAGE", { reason });
  }
  const socket = connect(consoleSocket);
  await once(socket, "connect");
  const { stdin, stdout, stderr } = process;
  if (stdin.isTTY) {
    // In raw mode, every key reaches the guest at once, including Ctrl-C.
    stdin.setRawMode(true);
    stderr.write(`connected to ${printable(name)}; Ctrl-] ends this, and the guest goes on\r\n`);
  }
  stdin.on("data", (typed: Buffer) => {
    const end = stdin.isTTY ? typed.indexOf(ESCAPE) : -1;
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
