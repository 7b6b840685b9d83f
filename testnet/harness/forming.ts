/**
 * Forms a cluster with the commands that an operator uses: `init` and `up` on the first host, `invite` there, then
 * `join` and `up` on each of the others.
 */

import { writeFile } from "node:fs/promises";
import { readConfigFile } from "../../node/config/config-file.ts";
import { configFile } from "../../node/config/data-folder.ts";
import { type Build, sojournJson } from "./executable.ts";

export type Ports = { control: number; data: number };

/** What is needed to set up a host. */
export type HostPlan = {
  name: string;
  dataDir: string;
  ip: string;
  ports: Ports;
  /** The ports that other hosts are told, if they are not the host's own ones. The IP address stays the same. */
  announced: Partial<Ports>;
  /** Put before every command line that runs on this host, for example to enter a network namespace. */
  within: readonly string[];
  build: Build;
};

/** Runs `init`, which creates a cluster with this host alone. Returns the host's id. */
export async function initHost(plan: HostPlan): Promise<string> {
  const { host } = await sojournJson(["init", ...optionsOf(plan)], plan);
  return host as string;
}

/** Makes a token with which `uses` hosts can join. */
export async function invite(plan: HostPlan, { socketPath, uses }: { socketPath: string; uses: number }) {
  const args = ["invite", "--uses", String(uses), "--address", socketPath];
  const { token } = await sojournJson(args, { ...plan, within: [] });
  return token as string;
}

/** Runs `join` on a host whose daemon has never run. Returns the host's id. */
export async function joinHost(plan: HostPlan, token: string): Promise<string> {
  const { host } = await sojournJson(["join", token, ...optionsOf(plan)], plan);
  return host as string;
}

/**
 * Changes settings for which no command has an option, as an operator would with an editor. Call it before the daemon
 * runs.
 */
export async function editConfig(
  { dataDir }: Pick<HostPlan, "dataDir">,
  settings: Record<string, unknown>,
): Promise<void> {
  const file = configFile(dataDir);
  const config = (await readConfigFile(file)) as Record<string, unknown>;
  await writeFile(file, `${JSON.stringify({ ...settings, ...config }, null, 2)}\n`);
}

function optionsOf({ name, dataDir, ip, ports, announced }: HostPlan): string[] {
  const address = (port: number): string => `/ip4/${ip}/tcp/${port}`;
  const announce = announced.control === undefined ? [] : ["--announce", address(announced.control)];
  const dataAnnounce = announced.data === undefined ? [] : ["--data-announce", address(announced.data)];
  return [
    ...["--data-dir", dataDir, "--name", name],
    ...["--listen", `${ip}:${ports.control}`, "--data-listen", `${ip}:${ports.data}`],
    ...[...announce, ...dataAnnounce],
  ];
}
