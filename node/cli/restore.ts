/** `sojourn restore`: brings a VM back to a backup or a recovery point, or makes a new VM of one. */

import { randomUUID } from "node:crypto";
import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import { lastingPath, typedPath } from "../config/typed-paths.ts";
import type { Api, BandwidthRule, NamedHost, Restored, RestoreNews } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { type CloseLater, closing } from "../system/closing.ts";
import { formatSize } from "../system/sizes.ts";
import { bandwidth } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { locate, pathOn } from "./other-host.ts";
import { printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";
import { isTerminal, isYes } from "./question.ts";

type RestoreOptions = ApiOptions & {
  from?: string;
  point?: string;
  on?: string;
  bandwidth?: BandwidthRule[];
  as?: string;
  to?: string;
  force?: boolean;
  salvage?: boolean;
  yes?: boolean;
  dryRun?: boolean;
};

export function addRestore(program: Command): void {
  addApiCommand(program, "restore", {
    summary: "bring a VM back to a backup or a recovery point, or make a new VM of one",
    example: "sojourn restore web --from /backup/web",
  })
    .argument(
      "<vm>",
      "name or id of the VM that was backed up; if it is gone or its host was revoked, it is created",
    )
    .option("--from <folder>", "a folder that `backup --to` has written")
    .option(
      "--point <point>",
      "a recovery point that a host keeps; with --from, an older state or its date. `sojourn points` lists them",
    )
    .option("--on <host>", "with --point: the host that keeps it (default: any host that does)")
    .option(
      "--bandwidth <size>",
      "with --point: most bytes per second that another host sends, as for `migrate --bandwidth`",
      bandwidth,
    )
    .option("--as <name>", "create a new VM of this name on this host, and leave the VM itself alone")
    .option("--to <host>", "create the VM on that host instead of this one; --from is then a folder there")
    .option("--force", "power a running VM off, instead of shutting it down")
    .option("--salvage", "with --from: restore a damaged backup as it is, and name what is damaged")
    .option("--yes", "do not ask before the VM is overwritten")
    .option("--dry-run", "only say what would be lost")
    .addHelpText(
      "after",
      "\nThe VM is off afterwards. Its state from before is kept on its host until `sojourn purge` deletes it.",
    )
    .action(async (domain: string, options: RestoreOptions) => {
      const { from, on, as, force } = options;
      if (from === undefined && options.point === undefined)
        throw new UsageError("say what to restore: --from FOLDER, --point POINT, or both");
      const point = from === undefined ? options.point : undefined;
      if (on !== undefined && point === undefined) throw new UsageError("--on needs --point, without --from");
      if (options.bandwidth && point === undefined)
        throw new UsageError("--bandwidth needs --point, without --from");
      if (options.salvage && from === undefined) throw new UsageError("--salvage needs --from");
      if (from === "") throw new UsageError("--from is empty");
      const params = {
        id: randomUUID(),
        domain,
        ...(point !== undefined && { point }),
        ...(on !== undefined && { host: on }),
        ...(options.bandwidth && { bandwidth: options.bandwidth }),
        ...(as !== undefined && { as }),
        ...(force && { force }),
      };
      if (from !== undefined) typedPath(from);
      return withClient(options, async (client) => {
        const whole = { ...params, ...(await folderParams(client, domain, options)) };
        await closing((later) => restore(client, { params: whole, options, later }));
      });
    });
}

type Restore = { params: Api["restore"]["params"]; options: RestoreOptions; later: CloseLater };

/** On this host, the command opens the folder itself, with its user's permissions. */
async function folderParams(
  client: ControlClient,
  domain: string,
  { from, to, as, point, salvage = false }: RestoreOptions,
): Promise<Pick<Restore["params"], "from" | "daemonReads">> {
  if (from === undefined) return {};
  const there = to ?? (as === undefined ? (await locate(client, domain)).ownerName : undefined);
  if (there === undefined) return { from: await lastingPath(from) };
  return {
    from: pathOn(there, from),
    daemonReads: { isSalvage: salvage, ...(point !== undefined && { point }) },
  };
}

async function restore(client: ControlClient, { params, options, later }: Restore): Promise<void> {
  const { offerFile } = await import("../formats/export/file-link.ts");
  const { openFolder } = await import("../archive/backup/folder-source.ts");
  const { dataDir } = await client.call("info", {});
  const search = new ProgressLine(`search for damage in ${params.from}`);
  later({ close: () => search.end() });
  const opening = {
    dataDir,
    point: options.point,
    isSalvage: options.salvage === true,
    onRead: search.byteCounter(),
  };
  const own = params.daemonReads === undefined ? params.from : undefined;
  const folder = own === undefined ? undefined : await openFolder(own, later, opening);
  search.end();
  const line = new ProgressLine(`restore of ${params.domain}`);
  const planned = Promise.withResolvers<Restored>();
  const onEvent = (news: RestoreNews): void => {
    if ("socket" in news) {
      if (folder !== undefined) later({ close: offerFile(news.socket, folder) });
    } else if ("plan" in news) planned.resolve(news.plan);
    else line.show(() => `${formatSize(news.doneBytes)} of ${formatSize(news.totalBytes)}`);
  };
  let there: NamedHost | undefined;
  const onForwarded = (host: NamedHost): void => {
    there = host;
  };
  const done = client.call("restore", params, { onEvent, onForwarded, onHost: options.to });
  done.catch(planned.reject);
  const plan = await planned.promise;
  if (!options.json) process.stdout.write(planText(plan));
  const needsConsent = plan.losses.length > 0 && !options.yes && !options.dryRun;
  const canAsk = isTerminal() && !options.json;
  const isConfirmed = needsConsent
    ? canAsk && (await isYes(`${plan.isNew ? "Restore" : "Overwrite"} ${printable(plan.name)}?`))
    : !options.dryRun;
  await client.call("confirm-restore", { id: params.id, isConfirmed }, { onHost: there?.host });
  const result = await (isConfirmed
    ? tellingWhatGoesOn(
        () => interruptedText(plan),
        () => done,
      )
    : done
  )
    .finally(() => line.end())
    .catch(async (error: unknown) => {
      await folder?.refuseDamaged();
      throw error;
    });
  if (result.isDone || options.dryRun)
    return printResult(options, result, () => resultText(result, plan, there));
  if (!canAsk)
    throw new UsageError(
      `${plan.name} would lose ${plan.losses[0]}; nothing was changed. Add --yes to restore it`,
    );
  throw new NodeError("RESTORE_REFUSED", {
    domain: plan.name,
    reason: "you did not confirm it",
    remedy: "nothing was changed",
  });
}

function interruptedText({ name }: Restored): string {
  return `if the data was still being copied, nothing was changed; otherwise the daemon goes on with the restore, which leaves ${name} off: ${toType`sojourn show ${name}`} shows its state`;
}

function planText({ name, point, takenAt, from, isNew, losses, notes }: Restored): string {
  const state = `point ${point} (${takenAt.slice(0, 19).replace("T", " ")} UTC) from ${from}`;
  const head = `${name} ${isNew ? "will be created from" : "goes back to"} ${state}.${losses.length > 0 ? " It loses:" : ""}`;
  return linesOf([head, ...losses.map((loss) => `  - ${loss}`), ...notes.map((note) => `note: ${note}`)]);
}

function resultText(
  { name, isDone, notes, replaced, unkept }: Restored,
  plan: Restored,
  there?: NamedHost,
): string {
  if (!isDone) return "nothing was changed\n";
  const purge = there ? toType`sojourn purge ${name} --on ${there.hostName}` : toType`sojourn purge ${name}`;
  const lack =
    unkept === undefined ? "" : ` only in part, without what the guest wrote to ${unkept.join(", ")}`;
  const kept =
    replaced === undefined
      ? []
      : [
          `its state from before is kept${lack}: ${toType`sojourn restore ${name} --from ${replaced}`} brings it back, ${purge} deletes it, with the VM's other left-over files`,
        ];
  return linesOf([
    ...notes.filter((note) => !plan.notes.includes(note)).map((note) => `note: ${note}`),
    `${name} is restored, and off: ${toType`sojourn start ${name}`} boots it`,
    ...kept,
  ]);
}

function linesOf(lines: readonly string[]): string {
  return lines.map((line) => `${printable(line)}\n`).join("");
}
