/** Restores a VM from a backup folder or a recovery point: finds the source and the VM, and shuts that VM down. */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { Api, ApiCall, ApiHandlers, Restored } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { resultOf } from "../../ipc/folder-side.ts";
import type { RestoreOrigin, RestoreSide } from "../../ipc/restore-side.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { toldOff } from "../failover/failover-commands.ts";
import { domainHere, hostCalled, hostNameOf, liveOwner } from "../names.ts";
import { protectNew } from "../replication/replication-methods.ts";
import { roughly } from "../words.ts";
import { endingWith } from "./backup-methods.ts";
import { FolderProcess } from "./folder-process.ts";
import { makeWayFor, targetOf } from "./restore-target.ts";

type Params = Api["restore"]["params"];
type Run = {
  params: Params;
  call: ApiCall<"restore">;
  restores: RestoreSide;
  /** The process that has the backup folder open, unless the client has. */
  folder: FolderProcess | undefined;
  /** Resolves with the user's answer to the plan. */
  answer: Promise<boolean>;
  pointsOf(domain: string): Promise<Api["points"]["result"]>;
  /** Lets the restore go on if the client disconnects. */
  detach(): void;
};

const PROGRESS_EVERY_MS = 500;
const CUT_SHORT =
  "the guest ended before it had shut down, so its state from before may be as after a power cut";

export function restoreHandlers(
  deps: ApiDeps,
  { points }: Pick<ApiHandlers, "points">,
): Pick<ApiHandlers, "restore" | "confirm-restore"> {
  const waiting = new Map<string, (isConfirmed: boolean) => void>();
  return {
    restore: async (params, call) => {
      const { id } = params;
      await using folder = await openedFolder(deps, params, call.signal);
      if (waiting.has(id))
        throw new NodeError("USAGE", { reason: `another operation already uses the id ${id}` });
      const { restores } = deps.data();
      const { promise: answer, resolve } = Promise.withResolvers<boolean>();
      waiting.set(id, resolve);
      const pointsOf = async (domain: string) => points({ domain }, { ...call, emit: () => undefined });
      const end = (): Promise<void> => restores.end(id);
      let isDetached = false;
      const detach = (): void => {
        isDetached = true;
      };
      try {
        return await endingWith(call.signal, {
          end: async () => (isDetached ? undefined : end()),
          work: () => restore(deps, { params, call, restores, folder, answer, pointsOf, detach }),
        });
      } catch (error) {
        if (folder !== undefined && !call.signal.aborted)
          resultOf(await folder.ask(call.signal, (side) => side.refuseDamaged()));
        throw error;
      } finally {
        waiting.delete(id);
        // Ignore the error: the data process has exited, and will delete the leftover files when it restarts.
        await end().catch(() => undefined);
      }
    },
    "confirm-restore": ({ id, isConfirmed }) => {
      waiting.get(id)?.(isConfirmed);
      return {};
    },
  };
}

/** Has a process open the backup folder, if the client asks for that. Throws DOMAIN_ELSEWHERE, RESTORE_FOLDER. */
async function openedFolder(
  deps: ApiDeps,
  { domain, from, daemonReads, as }: Params,
  signal: AbortSignal,
): Promise<FolderProcess | undefined> {
  if (from === undefined || daemonReads === undefined) return undefined;
  // The folder is one on the VM's host, so this host refuses before it looks for it.
  if (as === undefined && (await liveOwner(deps, domain)) !== undefined) await domainHere(deps, domain);
  await using stack = new AsyncDisposableStack();
  const folder = stack.use(await FolderProcess.start({ dataDir: deps.dataDir, folder: from }));
  resultOf(await folder.ask(signal, (side) => side.open(from, daemonReads)));
  stack.move();
  return folder;
}

async function offerFolder({ params, call, restores, folder }: Run): Promise<void> {
  const socket = await restores.listen(params.id);
  if (folder === undefined) call.emit({ socket });
  else await folder.ask(call.signal, (side) => side.offer(socket));
}

async function restore(deps: ApiDeps, run: Run): Promise<Restored> {
  const { params, call, restores } = run;
  const { id, bandwidth = [] } = params;
  const origin = params.point === undefined ? "folder" : await pointOrigin(deps, run, params.point);
  if (origin === "folder") await offerFolder(run);
  const state = await restores.open(id, origin === "folder" ? origin : { ...origin, bandwidth });
  const { target, name, warnings, losses: newer = [] } = await targetOf(deps, params, state);
  const { config, losses, notes: planned } = await restores.plan(id, target);
  // A backup folder says itself which of its blocks were in doubt.
  const notes = [...planned, ...(origin === "folder" ? [] : await doubtNotes(deps, state.domain))];
  await deps.checkKernels({ hypervisor: state.settings.hypervisor, config });
  const domain = "domain" in target ? target.domain : undefined;
  const isOn = domain !== undefined && (await isRunning(deps, domain));
  const takenAt = new Date(state.atMs).toISOString();
  const age = roughly(Math.max(0, Date.now() - state.atMs) / 1000);
  const written = `all that it has written since ${takenAt.slice(0, 19).replace("T", " ")} UTC, ${age} ago`;
  const ending = `it runs now, and is ${params.force ? "powered off" : "shut down"} once the restored data has been copied`;
  const plan: Restored = {
    ...(domain !== undefined && { domain }),
    name,
    point: state.point,
    takenAt,
    from: origin === "folder" ? params.from! : hostNameOf(deps, origin.host),
    isNew: domain === undefined,
    isDone: false,
    losses: domain === undefined ? newer : [written, ...losses],
    notes: [...warnings, ...notes, ...(isOn ? [ending] : [])],
  };
  call.emit({ plan });
  if (!(await untilAborted(run.answer, call.signal))) return plan;

  await fetch(run);
  call.signal.throwIfAborted();
  // A shutdown cannot be taken back, so giving up from here on would leave the VM off and not restored.
  run.detach();
  const stopped =
    domain === undefined ? [] : await stop(deps, { domain, name, force: params.force === true });
  if ("name" in target && target.isSuccessor) await makeWayFor(deps, name, state);
  const outcome = await restores.commit(id).catch((error: unknown) => {
    // If the data process has died, it is not known whether the commit was written.
    const { code } = nodeErrorOf(error);
    if (!isOn || code === "DATA_PROCESS_DOWN" || code === "RESTORE_UNFINISHED") throw error;
    const remedy = `it is off now: run the same command again, or ${toType`sojourn start ${name}`} boots it as it was`;
    throw new NodeError("RESTORE_REFUSED", { domain: name, reason: nodeErrorOf(error).message, remedy });
  });
  const record = await deps.metadata.domains.get(outcome.domain);
  // Publish the VM before the answer, so that the next command finds it on any host.
  await deps.placements.update(outcome.domain);
  const replicated = domain === undefined && record !== undefined ? await protectNew(deps, record) : [];
  return {
    ...plan,
    ...outcome,
    isDone: true,
    notes: [...warnings, ...notes, ...stopped, ...outcome.notes, ...replicated],
  };
}

async function fetch({ params: { id }, call, restores }: Run): Promise<void> {
  // Ignore the error: `fetch` fails with it, too.
  const tell = (): void => void restores.progress(id).then(call.emit, () => undefined);
  const timer = setInterval(tell, PROGRESS_EVERY_MS);
  await restores.fetch(id).finally(() => clearInterval(timer));
}

async function isRunning({ metadata, data }: ApiDeps, domain: string): Promise<boolean> {
  const record = await metadata.domains.get(domain);
  const [look] = record === undefined ? [] : await data().status.reportAll([{ record, generations: [] }]);
  return look !== undefined && look.hypervisorState !== "shutoff" && look.hypervisorState !== "crashed";
}

/**
 * Ends the guest, and tells the voters of automatic failover that it is meant to be off. Returns notes for the user.
 */
async function stop(
  deps: ApiDeps,
  { domain, name, force }: { domain: string; name: string; force: boolean },
): Promise<string[]> {
  const isAsked = !force && (await isRunning(deps, domain));
  const isCutShort = isAsked && !(await shutDown(deps, { domain, name }));
  // Mark a crashed VM as stopped on purpose, or automatic failover would restart it.
  if (force || (await deps.metadata.domains.get(domain))?.state !== "stopped")
    await deps.data().domains.destroy(domain);
  return [...(isCutShort ? [CUT_SHORT] : []), ...((await toldOff(deps, domain)).notes ?? [])];
}

/** Returns false if the guest has ended in another way, as by a crash. Throws RESTORE_REFUSED if it may still run. */
async function shutDown(deps: ApiDeps, { domain, name }: { domain: string; name: string }): Promise<boolean> {
  const { domains } = deps.data();
  try {
    await domains.halt(domain);
    return true;
  } catch (error) {
    if (nodeErrorOf(error).code === "MIGRATION_BUSY") throw error;
    // Ignore the error: the shutdown's own says more.
    if (await domains.hasEnded(domain).catch(() => false)) return false;
    const reason = `the VM did not shut down: ${messageOf(error)}; its disks are unchanged`;
    throw new NodeError("RESTORE_REFUSED", { domain: name, reason, remedy: "--force powers it off" });
  }
}

/** Finds the host that keeps the recovery point. Throws RESTORE_REFUSED. */
async function pointOrigin(deps: ApiDeps, { params, pointsOf }: Run, point: string): Promise<RestoreOrigin> {
  const { self, metadata } = deps;
  const replica = params.as === undefined ? undefined : await metadata.domains.find(params.domain);
  // A new VM may be created from this host's replica. Other hosts send their recovery points only to the VM's owner.
  if (replica !== undefined && replica.owner !== self && params.host === undefined)
    return { host: self, domain: replica.id, point };
  const wanted = params.host === undefined ? undefined : hostCalled(deps, params.host).host;
  const domain =
    wanted === self && replica !== undefined ? replica.id : await domainHere(deps, params.domain);
  if (wanted !== undefined) return { host: wanted, domain, point };
  const keepers = (await pointsOf(domain)).flatMap(({ host, hostName, kept = [] }) =>
    kept.filter(({ name }) => name === point).map(({ at }) => ({ host, hostName, at })),
  );
  const refuse = (reason: string, remedy: string): never => {
    throw new NodeError("RESTORE_REFUSED", { domain: params.domain, reason, remedy });
  };
  const first =
    keepers.find(({ host }) => host === self) ??
    keepers[0] ??
    refuse(
      `no reachable host has a recovery point ${point}`,
      `${toType`sojourn points ${params.domain}`} lists its points`,
    );
  if (keepers.some(({ host, at }) => host !== first.host && at !== first.at))
    refuse(
      `several points are called ${point}: ${keepers.map(({ hostName, at }) => `of ${at} on ${hostName}`).join(", ")}`,
      "name the host with --on",
    );
  return { host: first.host, domain, point };
}
