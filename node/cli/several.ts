/**
 * Runs one command for several VMs. A mistyped name stops the command before it does anything. After that, one VM's
 * failure does not stop the others, and the exit code is 0 only if all have succeeded.
 */

import { Semaphore } from "../../storage/queues.ts";
import type { ApiErrorBody, DomainRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { type ApiOptions, printResult, withClient } from "./command.ts";
import { formatCount } from "./format.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { describeFailure, printable, printFailure } from "./output.ts";
import { printNotice, type Selected, type Selection, type SelectOptions, select } from "./selection.ts";

/** The command's outcome for one VM: `result` for --json, and `text` for people. `vm`: a VM that it has created. */
export type Done = { result?: unknown; text: string; ok?: boolean; vm?: Selected };

type Work<Vm extends Selected = Selected> = {
  /** Completes "3 of 4 VMs …", such as "started". */
  past: string;
  atOnce: number;
  run(client: ControlClient, vm: Vm): Promise<Done>;
  /** Returns the end of a sentence about the VM if it is as the command wants it, such as "is off already". */
  isDone?(row: DomainRow): string | undefined;
};

/** Refusals that say nothing against the VM being as the command wants it. */
const UNTRIED = new Set(["COMMANDS_NOT_TAKEN", "DOMAIN_ELSEWHERE", "HOST_SERVICED"]);

type Outcome = { domain: string; name: string; ok: boolean; result?: unknown; error?: ApiErrorBody };

export async function forSeveral(
  names: readonly string[],
  options: ApiOptions & SelectOptions,
  work: Work,
): Promise<void> {
  return forEachVm(await withClient(options, (client) => select(client, names, options)), options, work);
}

export async function forEachVm<Vm extends Selected>(
  { vms, partial }: Selection<Vm>,
  options: ApiOptions,
  work: Work<Vm>,
): Promise<void> {
  const slots = new Semaphore(work.atOnce);
  const [waiting, running] = [new Set(vms), new Set<Selected>()];
  const inTurn = (vm: Vm): Promise<Outcome> =>
    slots.run(() => {
      waiting.delete(vm);
      running.add(vm);
      return outcomeOf(vm, options, work).finally(() => running.delete(vm));
    });
  const domains = await tellingWhatGoesOn(
    () => `interrupted; the daemon goes on with: ${namesOf(running)}; not begun: ${namesOf(waiting)}`,
    () => Promise.all(vms.map(inTurn)),
  );
  const failed = domains.filter(({ ok }) => !ok);
  const ok = failed.length === 0 && partial === undefined;
  printResult(options, { ok, domains, partial }, () => {
    const count = `${domains.length - failed.length} of ${formatCount(domains.length, "VM")} ${work.past}`;
    return `${count}${failed.length === 0 ? "" : `; failed: ${namesOf(failed)}`}\n`;
  });
  if (partial !== undefined && !options.json) printNotice(partial);
  // Exit codes 3 and 4 say that a VM needs attention, so the highest wins. 2 would say that nothing was done.
  const codes = failed.map(({ error }) => error?.exitCode ?? 1).filter((code) => code !== 2);
  if (!ok) process.exitCode = Math.max(1, ...codes);
}

async function outcomeOf<Vm extends Selected>(vm: Vm, options: ApiOptions, work: Work<Vm>): Promise<Outcome> {
  const { id: domain, name } = vm;
  try {
    // Each VM gets a connection of its own: the daemon limits the open calls of one, and detached calls stay open.
    const {
      result,
      text,
      ok = true,
      vm: made = vm,
    } = await withClient(options, (client) => runUnlessDone(client, vm, work));
    if (!options.json) process.stdout.write(text);
    return { domain: made.id, name: made.name, ok, result };
  } catch (cause) {
    const error = describeFailure(cause, "see `sojourn --help`");
    if (!options.json) printFailure({ ...error, message: `${name}: ${error.message}` }, { json: false });
    return { domain, name, ok: false, error };
  }
}

/** A VM that is as the command wants it counts as a success, so that the command can be repeated. */
async function runUnlessDone<Vm extends Selected>(
  client: ControlClient,
  vm: Vm,
  work: Work<Vm>,
): Promise<Done> {
  try {
    return await work.run(client, vm);
  } catch (error) {
    if (work.isDone === undefined || !UNTRIED.has((error as Partial<ApiErrorBody>).code ?? "")) throw error;
    const state = await client.call("show", { domain: vm.id }).then(work.isDone, () => undefined);
    if (state === undefined) throw error;
    return { text: `${printable(`${vm.name} ${state}`)}\n` };
  }
}

function namesOf(vms: Iterable<{ name: string }>): string {
  return [...vms].map(({ name }) => printable(name)).join(" ") || "none";
}
