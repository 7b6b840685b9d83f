/** The view of rolling maintenance: the present or last run with each host's turn, and the plan of a new one. */

import type { MaintenanceRun } from "../contract/schemas/maintain.ts";
import { ask } from "./client.ts";
import { type Answer, AskingButton } from "./commands.tsx";
import { Planner } from "./maintenance-plan.tsx";
import { Bar, Mark } from "./marks.tsx";
import { now, useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Remedy, Waiting } from "./states.tsx";
import { asSentence, count, when } from "./words.ts";

type Turn = MaintenanceRun["turns"][number];

const EVERY_MS = 2_000;
/** In a longer run, the hosts that wait or have finished are folded away. */
const UNFOLDED_MAX = 12;
const FOLDS = [
  { step: "waiting", title: "still to do" },
  { step: "done", title: "done" },
  { step: "ended", title: "ended early" },
] as const;

function isOpen({ state }: MaintenanceRun): boolean {
  return state !== "done" && state !== "ended";
}

export function Maintenance() {
  const known = useResource<readonly MaintenanceRun[]>("/maintenance", EVERY_MS);
  if (known.value === undefined) return <Waiting known={known} />;
  const open = known.value.filter(isOpen);
  const isStopped = open.length > 0 && open.every(({ state }) => state === "stopped");
  return (
    <>
      <div class="head">
        <div>
          <h1>Maintenance</h1>
          <p class="lede">One host after the other moves its VMs away, is serviced, and fetches them back.</p>
        </div>
        {open.length > 0 && <EndButton />}
      </div>
      {known.value.map((run) => (
        <Run key={run.id} run={run} />
      ))}
      {(open.length === 0 || isStopped) && <Planner key={isStopped} resume={isStopped} />}
    </>
  );
}

function Run({ run }: { run: MaintenanceRun }) {
  const { state, says, remedy, byName, startedAt, turns } = run;
  const isFolded = ({ step, hasFailed }: Turn): boolean =>
    turns.length > UNFOLDED_MAX && !hasFailed && FOLDS.some((fold) => fold.step === step);
  return (
    <>
      <h2 class={state === "stopped" ? "warn" : ""}>{asSentence(says)}</h2>
      <p class="quiet">
        Started on {byName}, {when(startedAt, now.value)}. {remedy && <Remedy text={asSentence(remedy)} />}
      </p>
      {isOpen(run) && <Progress run={run} />}
      <Turns turns={turns.filter((turn) => !isFolded(turn))} />
      {FOLDS.map(({ step, title }) => {
        const folded = turns.filter((turn) => isFolded(turn) && turn.step === step);
        return folded.length === 0 ? null : (
          <details key={step}>
            <summary>
              {count(folded.length, "host")} {title}
            </summary>
            <Turns turns={folded} />
          </details>
        );
      })}
    </>
  );
}

function Progress({ run: { turns } }: { run: MaintenanceRun }) {
  const done = turns.filter(({ step }) => step === "done").length;
  return <Bar share={done / turns.length} label={`${done} of ${count(turns.length, "host")} done`} />;
}

function Turns({ turns }: { turns: readonly Turn[] }) {
  return (
    <table class="stack turns">
      <tbody>
        {turns.map(({ host, hostName, step, says, hasFailed, vms }) => (
          <tr key={host}>
            <td class="host">
              <a href={linkTo("hosts", hostName)}>{hostName}</a>
            </td>
            <td class={hasFailed ? "warn" : ""}>
              <Mark
                name={
                  hasFailed
                    ? "warn"
                    : step === "done"
                      ? "runs"
                      : step === "waiting" || step === "ended"
                        ? "off"
                        : "move"
                }
              />
              {says}
              {vms && vms.all > 0 && ` (${vms.done} of ${count(vms.all, "VM")})`}
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function EndButton() {
  const run = async (): Promise<Answer> => {
    const { unheard } = await ask<{ unheard: string[] }>("/maintenance/end", { method: "POST", body: {} });
    if (unheard.length === 0) return {};
    return { notes: [`the run is ending, but ${unheard.join(", ")} did not answer`] };
  };
  return (
    <AskingButton
      label="End the run"
      asks={() => ({
        title: "End the maintenance run?",
        text: <p>No further host begins. A hook that runs finishes, and the VMs return.</p>,
        command: "sojourn end maintain",
        yes: "End the run",
        no: "Go on",
        run,
      })}
    />
  );
}
