/**
 * `sojourn token`: makes, lists and removes the tokens with which programs use the HTTP interface, and lists and ends the
 * sessions of browsers.
 */

import type { Command } from "commander";
import type { AccessToken, BrowserSession } from "../contract/api.ts";
import { callerName } from "../contract/caller-name.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { type Column, UsageError } from "./output.ts";

const COLUMNS: readonly Column<AccessToken>[] = [
  { title: "NAME", cell: ({ name }) => name },
  { title: "ROLE", cell: ({ role }) => role },
  { title: "CREATED", rank: 1, cell: ({ createdAt }) => createdAt },
  { title: "LAST USED", cell: ({ lastUsedAt }) => lastUsedAt ?? "never" },
];

const SESSION_COLUMNS: readonly Column<BrowserSession>[] = [
  { title: "SESSION", cell: ({ session }) => session },
  { title: "LINK MADE BY", cell: ({ caller }) => callerName(caller) },
  { title: "ROLE", cell: ({ role }) => role },
  { title: "FROM", cell: ({ from }) => from },
  { title: "SIGNED IN", rank: 1, cell: ({ beganAt }) => beganAt },
  { title: "LAST USED", cell: ({ lastUsedAt }) => lastUsedAt },
];

type TokenOptions = ApiOptions & { role: string };

/** The actions that take a name, or the id of a session. */
const WITH_NAME = { create, remove, end } as const;

export function addToken(program: Command): void {
  addApiCommand(program, "token", {
    summary:
      "manage who may use this host's HTTP interface: programs with a token, and browsers that are signed in",
    example: "sojourn token create prometheus --role view",
  })
    .argument(
      "<action>",
      "create, list or remove a token; sessions lists the browsers, and end signs one out",
    )
    .argument("[name]", "the token's name, for create and remove; the session, or all, for end")
    .option(
      "--role <role>",
      "what a new token may do: view, operate to move and stop VMs, or maintain to reboot hosts too",
      "view",
    )
    .action((action: string, name: string | undefined, options: TokenOptions) => {
      if (action === "list") return list(options);
      if (action === "sessions") return sessions(options);
      if (!Object.hasOwn(WITH_NAME, action)) {
        throw new UsageError(
          `\`sojourn token\` has no action ${action}: use create, list, remove, sessions or end`,
        );
      }
      if (name === undefined) {
        const what = action === "end" ? "a session, or all: `sojourn token sessions` lists them" : "a name";
        throw new UsageError(`token ${action} needs ${what}`);
      }
      return WITH_NAME[action as keyof typeof WITH_NAME](name, options);
    });
}

function create(name: string, { role, ...options }: TokenOptions): Promise<void> {
  if (role !== "view" && role !== "operate" && role !== "maintain")
    throw new UsageError(`--role must be view, operate or maintain, not ${role}`);
  return withClient(options, async (client) => {
    const created = await client.call("token-create", { name, role });
    printResult(options, created, ({ token }) => `${token}\n`);
    if (!options.json)
      process.stderr.write("This token is shown only once. Send it as Authorization: Bearer TOKEN\n");
  });
}

function list(options: ApiOptions): Promise<void> {
  return withClient(options, async (client) => {
    printResult(options, await client.call("token-list", {}), (rows) => formatFittingTable(COLUMNS, rows));
  });
}

function remove(name: string, options: ApiOptions): Promise<void> {
  return withClient(options, async (client) => {
    printResult(
      options,
      await client.call("token-remove", { name }),
      () => `the token ${name} is no longer valid\n`,
    );
  });
}

function sessions(options: ApiOptions): Promise<void> {
  return withClient(options, async (client) => {
    printResult(options, await client.call("session-list", {}), (rows) =>
      formatFittingTable(SESSION_COLUMNS, rows),
    );
  });
}

function end(session: string, options: ApiOptions): Promise<void> {
  return withClient(options, async (client) => {
    printResult(options, await client.call("session-end", { session }), ({ ended }) =>
      ended === 1 ? "1 browser is signed out\n" : `${ended} browsers are signed out\n`,
    );
  });
}
