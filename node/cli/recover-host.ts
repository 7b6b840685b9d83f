/** `sojourn recover --host`: shows where the VMs of a lost host have their best replicas, and adopts them there. */

import { toType } from "../../protocol/command-text.ts";
import type { Api, RecoverReport } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, printResult, withClient } from "./command.ts";
import { formatCount, formatRough } from "./format.ts";
import { type Column, formatTable, printable, UsageError } from "./output.ts";
import { isTerminal, isYes } from "./question.ts";
import { type Done, forEachVm } from "./several.ts";

type Lost = Api["best-replicas"]["result"];
type LostVm = Lost["domains"][number];

export type HostRecovery = ApiOptions & {
  adopt?: boolean;
  reason?: string;
  althoughAlive?: boolean;
  dropPoints?: boolean;
  yes?: boolean;
};

export const EXIT_UNDECIDED = 4;
/** Many guests that boot at once would slow each other. */
const AT_ONCE = 4;

const COLUMNS: readonly Column<LostVm>[] = [
  { title: "VM", cell: ({ name }) => name },
  { title: "BEST REPLICA", cell: ({ replica }) => replica?.hostName ?? "none" },
  { title: "POINT", cell: ({ replica }) => replica?.point ?? "-" },
  { title: "WOULD LOSE", cell: lossOf },
];

export function isUndecided({ decision }: RecoverReport): boolean {
  return decision === "wait" || decision === "conflict";
}

export async function recoverHost(query: string, options: HostRecovery): Promise<void> {
  const lost = await withClient(options, (client) => client.call("best-replicas", { host: query }));
  const { hostName, state, domains } = lost;
  if (domains.length === 0) return printResult(options, lost, () => `${printable(hostName)} has no VM\n`);
  if (options.adopt && state === "alive" && !options.althoughAlive)
    throw new UsageError(
      `${hostName} is alive: ${toType`sojourn drain ${hostName} --all --nearest`} moves its VMs, and loses nothing`,
    );
  if (!options.adopt) {
    if (state !== "alive") process.exitCode = EXIT_UNDECIDED;
    const next =
      state === "alive"
        ? `${hostName} is alive`
        : `if ${hostName} is off, ${toType`sojourn recover --host ${hostName} --adopt`} runs them from these replicas`;
    return printResult(options, lost, () => `${formatLost(lost)}${printable(next)}\n`);
  }
  if (!options.json) process.stdout.write(formatLost(lost));
  await confirm(lost, options);
  const vms = domains.map((vm) => ({ ...vm, id: vm.domain }));
  await forEachVm({ vms }, options, {
    past: "adopted",
    atOnce: AT_ONCE,
    run: (client, vm) => adopt(client, vm, { reason: `${hostName} is lost`, ...options }),
  });
}

async function confirm({ hostName, domains }: Lost, { yes, json }: HostRecovery): Promise<void> {
  const count = domains.filter(({ replica }) => replica !== undefined).length;
  if (yes || count === 0) return;
  const question = `If ${printable(hostName)} still runs them, they will run twice. Adopt ${formatCount(count, "VM")}?`;
  if (json || !isTerminal() || !(await isYes(question)))
    throw new UsageError("nothing was adopted; --yes adopts without a question");
}

async function adopt(
  client: ControlClient,
  { domain, name, replica }: LostVm,
  { reason, althoughAlive, dropPoints }: HostRecovery & { reason: string },
): Promise<Done> {
  if (replica === undefined) {
    const restore = toType`sojourn restore ${name} --from FOLDER`;
    throw new NodeError("USAGE", {
      reason: `no host that answers has a replica; ${restore} brings it back from a backup`,
    });
  }
  // The output names the adopting host itself.
  client.onForwarded = undefined;
  const word = { reason, ...(althoughAlive && { althoughAlive }), ...(dropPoints && { dropPoints }) };
  const result = await client.call("recover", { domain, adopt: word }, { onHost: replica.host });
  const { did, where, advice } = result;
  const ok = where === replica.hostName && !isUndecided(result);
  const lines = [
    ok ? `adopted ${name} on ${where}` : `${name} was not adopted`,
    ...[...did, advice ?? []].flat().map((line) => `  ${line}`),
  ];
  return { result, ok, text: lines.map((line) => `${printable(line)}\n`).join("") };
}

function formatLost({ domains }: Lost): string {
  const warnings = domains
    .filter(({ unheard }) => unheard.length > 0)
    .map(
      ({ name, unheard }) =>
        `${name} may have a newer replica on ${unheard.join(" or ")}, which does not answer`,
    );
  return `${formatTable(COLUMNS, domains)}${warnings.map((line) => `${printable(line)}\n`).join("")}`;
}

function lossOf({ replica }: LostVm): string {
  if (replica === undefined) return "-";
  const { hostName, point, at, damagedBytes } = replica;
  const ago = at === undefined ? "" : `, ${formatRough(Math.max(0, Date.now() - Date.parse(at)))} ago`;
  const since = point === undefined ? `it left ${hostName}` : `${at?.slice(0, 19).replace("T", " ")} UTC`;
  const damage = damagedBytes === undefined ? "" : `; ${formatSize(damagedBytes)} is damaged`;
  return `its writes since ${since}${ago}${damage}`;
}
