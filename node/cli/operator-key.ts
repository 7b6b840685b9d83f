/**
 * `sojourn operator-key`: creates the key of a cluster's operator, and signs with it. No host keeps this key. Once a
 * cluster follows it, only this key can admit and revoke hosts. The daemon gets only the signed statements, never the
 * key.
 */

import { existsSync } from "node:fs";
import type { Command } from "commander";
import { typedPath } from "../config/typed-paths.ts";
import type { OperatorReport } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFields, UsageError } from "./output.ts";
import { askHidden, readStandardInput } from "./secret-input.ts";

type OperatorOptions = ApiOptions & { allow?: string; replace?: boolean };

export function addOperatorKey(program: Command): void {
  addApiCommand(program, "operator-key", {
    summary:
      "let only a key that no host keeps admit and revoke hosts; without a file, show which key that is",
    example:
      "sojourn operator-key /media/usb/operator.pem\n  sojourn operator-key /media/usb/operator.pem --allow ID",
  })
    .argument(
      "[file]",
      "the key; a new one with a passphrase if there is no such file. Keep it off the hosts, and a copy",
    )
    .option("--allow <host>", "let the host with this id join, which `sojourn join` printed there")
    .option("--replace", "make this host follow this key in place of another one, which was lost")
    .action((file: string | undefined, options: OperatorOptions) =>
      withClient(options, (client) => operatorKey(client, file, options)),
    );
}

async function operatorKey(
  client: ControlClient,
  file: string | undefined,
  options: OperatorOptions,
): Promise<void> {
  const { allow, replace } = options;
  const present = await client.call("operator", {});
  if (file === undefined) {
    if (allow !== undefined || replace) throw new UsageError("name the file with the operator's key");
    printResult(options, present, formatReport);
    return;
  }
  const key = await openKey(typedPath(file), { mayCreate: allow === undefined });
  // Once a cluster has an operator's key, only hosts that the key allows are members. So when the cluster gets the
  // key, sign that all present members are allowed.
  const hosts = allow === undefined ? await memberIds(client) : [allow];
  const statements = key.sign("allow", present.cluster, hosts);
  const params = { key: key.id, statements, ...(replace === undefined ? {} : { replace }) };
  printResult(options, await client.call("operate", params), formatReport);
}

/** Makes the statements for `revoke`: the operator's key signs that these hosts are revoked. */
export async function signRevocation(
  client: ControlClient,
  file: string,
  hosts: readonly string[],
): Promise<string[]> {
  const { cluster } = await client.call("operator", {});
  return (await openKey(typedPath(file), { mayCreate: false })).sign("revoke", cluster, hosts);
}

async function memberIds(client: ControlClient): Promise<string[]> {
  const rows = await client.call("members", {});
  return rows.filter(({ state }) => state !== "revoked").map(({ host }) => host);
}

async function openKey(file: string, { mayCreate }: { mayCreate: boolean }) {
  const { createOperatorKey, isEncrypted, OperatorKey } = await import(
    "../control/cluster/operator-signing.ts"
  );
  if (!existsSync(file) && mayCreate) {
    const passphrase = await readPassphrase("a passphrase for the new key (empty: none): ");
    if (process.stdin.isTTY && (await readPassphrase("the same again: ")) !== passphrase) {
      throw new UsageError("the two passphrases differ; no key was made");
    }
    createOperatorKey(file, passphrase);
    return new OperatorKey(file, passphrase);
  }
  return new OperatorKey(file, isEncrypted(file) ? await readPassphrase(`the passphrase of ${file}: `) : "");
}

/**
 * Reads the key's passphrase: asks for it if stdin is a terminal, and otherwise reads it from stdin, so that scripts
 * can provide it.
 */
async function readPassphrase(question: string): Promise<string> {
  const text = process.stdin.isTTY
    ? await askHidden(question)
    : await readStandardInput("the key's passphrase, or an empty line for none");
  return text.replace(/\r?\n$/, "");
}

function formatReport({ key, waiting }: OperatorReport): string {
  if (key === undefined) return "no operator's key: every member admits and revokes\n";
  return formatFields([
    ["operator's key", `${key}: it alone admits and revokes`],
    ...waiting.map(
      ({ host, hostName, byName }) =>
        ["not allowed", `${hostName} (${host}), which ${byName} admitted: --allow lets it in`] as const,
    ),
  ]);
}
