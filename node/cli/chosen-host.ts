/** `--auto` of `migrate` and `protect`: lets the daemon choose the host, and says why. */

import type { Api } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import type { ApiOptions } from "./command.ts";
import { printable } from "./output.ts";

/** Returns the name of the host. Throws NO_HOST_FITS. */
export async function chosenHost(
  client: ControlClient,
  params: Api["choose-host"]["params"],
  { json }: ApiOptions,
): Promise<string> {
  const { name, to, why, notes } = await client.call("choose-host", params);
  // `migrate` prints the warnings about its destination itself.
  const lines = [`chose ${to.hostName} for ${name}: ${why}`, ...(params.purpose === "replica" ? notes : [])];
  if (!json) process.stderr.write(lines.map((line) => `${printable(line)}\n`).join(""));
  return to.hostName;
}
