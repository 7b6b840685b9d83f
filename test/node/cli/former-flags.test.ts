/** The names of flags, and their order in the help. */

import type { Command } from "commander";
import { expect, test } from "vitest";
import { buildProgram } from "../../../node/cli/main.ts";

async function commandOf(name: string): Promise<Command> {
  return (await buildProgram([name])).commands.find((each) => each.name() === name)!;
}

async function optionsOf(name: string, flags: string): Promise<object> {
  const command = await commandOf(name);
  expect(command.parseOptions(flags.split(" ")).unknown).toEqual([]);
  return command.opts();
}

test.each([
  ["create", "--vbd a=1GiB --disk b=2GiB --vbd=c=3GiB", "--disk a=1GiB --disk b=2GiB --disk c=3GiB"],
  ["set", "--vbd a=1GiB --rename-vbd b=c --remove-vbd d", "--disk a=1GiB --rename-disk b=c --remove-disk d"],
  ["protect", "--restart", "--failover"],
  ["protect", "--no-restart", "--no-failover"],
  ["status", "--put-away a --bring-back b", "--mute a --unmute b"],
])("`%s %s` means `%s`", async (name, former, today) => {
  expect(await optionsOf(name, former)).toEqual(await optionsOf(name, today));
});

test("`protect` without a flag for failover neither begins nor ends it", async () => {
  expect(await optionsOf("protect", "--on beta")).toEqual({ on: "beta" });
});

test("the help begins with libvirt and Xen, and ends with the options of all commands", async () => {
  const help = (await commandOf("create")).helpInformation();
  const flags = help.match(/(?<=^ {2})--[\w-]+/gm)!;
  expect(flags.slice(0, 2)).toEqual(["--from-libvirt", "--from-xl"]);
  expect(flags.slice(-2)).toEqual(["--address", "--json"]);
  expect(flags).not.toContain("--vbd");
  expect(help).toMatch(/also\s+--vbd/);
});
