/** Plans a maintenance run, and starts it. The run accepts only the risks that the plan has shown. */

import { useState } from "preact/hooks";
import { commandLine } from "../../protocol/command-text.ts";
import type { MaintenancePlan, Objection, PlannedTurn } from "../contract/schemas/maintain.ts";
import { ask, Refused } from "./client.ts";
import { type Answer, AskingButton, obstacle } from "./commands.tsx";
import { Mark } from "./marks.tsx";
import { session } from "./session.ts";
import { Problem, Remedy, withCode } from "./states.tsx";
import { asSentence, count, size, span } from "./words.ts";

type Request = { hosts?: string[]; without?: string[]; resume?: true; acceptOutage?: true };
type Planned = { request: Request; plan: MaintenancePlan };

/** A plan asks every host, so it takes longer than other requests. */
const PLAN_TIMEOUT_MS = 120_000;
const SHOWN_MAX = 8;
const VERDICTS: readonly Objection["verdict"][] = ["refuse", "outage", "wait", "note"];

export function Planner({ resume }: { resume: boolean }) {
  const [answer, setAnswer] = useState<Planned | Refused | "asking" | undefined>();
  const isAsking = answer === "asking";
  const plan = async (form: HTMLFormElement): Promise<void> => {
    const request = { ...requestOf(new FormData(form)), ...(resume && { resume }) };
    setAnswer("asking");
    try {
      setAnswer({ request, plan: await post<MaintenancePlan>("/maintenance/plan", request) });
    } catch (error) {
      setAnswer(
        error instanceof Refused ? error : new Refused({ status: 0, title: "The host does not answer." }),
      );
    }
  };
  return (
    <>
      <h2>{resume ? "Resume the run" : "A new run"}</h2>
      <form
        class="planner"
        onInput={() => setAnswer(undefined)}
        onSubmit={(event) => {
          event.preventDefault();
          void plan(event.currentTarget);
        }}
      >
        {!resume && (
          <label>
            Hosts <input type="text" name="hosts" placeholder="all" disabled={isAsking} />
          </label>
        )}
        <label>
          Leave out <input type="text" name="without" placeholder="none" disabled={isAsking} />
        </label>
        <label>
          <input type="checkbox" name="acceptOutage" disabled={isAsking} /> Accept outages
        </label>
        <button type="submit" class="button" disabled={isAsking || obstacle() !== undefined}>
          {isAsking ? "Asking the hosts …" : "Show the plan"}
        </button>
      </form>
      {lackingRight() && (
        <p class="after">
          <Remedy text={lackingRight()!} />
        </p>
      )}
      {answer instanceof Refused ? (
        <Problem error={answer} />
      ) : (
        typeof answer === "object" && <Plan {...answer} onStart={() => setAnswer(undefined)} />
      )}
    </>
  );
}

function post<T>(path: string, body: object): Promise<T> {
  return ask<T>(path, { method: "POST", body, timeoutMs: PLAN_TIMEOUT_MS });
}

function requestOf(form: FormData): Request {
  const [hosts, without] = ["hosts", "without"].map((field) =>
    String(form.get(field) ?? "").match(/[^\s,]+/g),
  );
  return {
    ...(hosts && { hosts }),
    ...(without && { without }),
    ...(form.has("acceptOutage") && { acceptOutage: true }),
  };
}

function lackingRight(): string | undefined {
  if (session.value?.role === "maintain") return undefined;
  return "This session may not start a run. On this host, `sojourn ui --maintain` gives a link that may.";
}

function Plan(props: Planned & { onStart(): void }) {
  const { turns, objections, canStart } = props.plan;
  const trips = turns.flatMap((turn) => turn.trips);
  const all = [
    ...objections.map((each) => ({ ...each, says: `${each.says}.` })),
    ...turns.flatMap((turn) =>
      turn.objections.map((each) => ({ ...each, says: `${turn.hostName}: ${each.says}.` })),
    ),
  ].sort((a, b) => VERDICTS.indexOf(a.verdict) - VERDICTS.indexOf(b.verdict));
  return (
    <>
      <h2>
        {canStart
          ? `The plan services ${count(turns.length, "host")}, and moves ${count(trips.length, "VM")}.`
          : "This run cannot start."}
      </h2>
      {all.length > 0 && <Objections objections={all.slice(0, SHOWN_MAX)} />}
      {all.length > SHOWN_MAX && (
        <details>
          <summary>{all.length - SHOWN_MAX} more</summary>
          <Objections objections={all.slice(SHOWN_MAX)} />
        </details>
      )}
      <details open={turns.length <= SHOWN_MAX}>
        <summary>The hosts in their order</summary>
        <PlannedTurns turns={turns} />
      </details>
      {canStart && (
        <p class="after">
          <StartButton {...props} />
        </p>
      )}
    </>
  );
}

function Objections({ objections }: { objections: readonly Objection[] }) {
  return (
    <ul class="asks">
      {objections.map(({ verdict, says, remedy }) => (
        <li key={says}>
          <Mark name={verdict === "refuse" || verdict === "outage" ? "warn" : "note"} label={verdict} />
          <div>
            <b>{withCode(says)}</b> {remedy && <Remedy text={asSentence(remedy)} />}
          </div>
        </li>
      ))}
    </ul>
  );
}

function PlannedTurns({ turns }: { turns: readonly PlannedTurn[] }) {
  return (
    <table class="stack">
      <thead>
        <tr>
          <th scope="col">Host</th>
          <th scope="col">Service</th>
          <th scope="col">Moves</th>
          {["VMs", "To send", "To read again", "Longest pause"].map((title) => (
            <th scope="col" class="num" key={title}>
              {title}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {turns.map(({ host, hostName, action = "none", trips }) => {
          const sum = (of: "bytes" | "rereadBytes"): string =>
            size(trips.reduce((all, trip) => all + trip[of], 0));
          const pausesMs = trips.flatMap(({ downtimeMs }) => downtimeMs ?? []);
          return (
            <tr key={host}>
              <td>{hostName}</td>
              <td>{action}</td>
              <td>
                <Trips trips={trips} />
              </td>
              <td class="num" data-before="VMs: ">
                {trips.length}
              </td>
              <td class="num" data-before="to send: ">
                {sum("bytes")}
              </td>
              <td class="num" data-before="to read again: ">
                {sum("rereadBytes")}
              </td>
              <td class="num" data-before="longest pause: ">
                {pausesMs.length < trips.length ? "not known" : span(Math.max(0, ...pausesMs) / 1000)}
              </td>
            </tr>
          );
        })}
      </tbody>
    </table>
  );
}

function Trips({ trips }: Pick<PlannedTurn, "trips">) {
  return (
    <>
      {[...Map.groupBy(trips, ({ toName }) => toName)].map(([toName, there]) => (
        <div key={toName}>
          {there.map(({ name }) => name).join(", ")} to {toName}
        </div>
      ))}
    </>
  );
}

function StartButton({ request, plan: { turns, risks }, onStart }: Planned & { onStart(): void }) {
  const { hosts = [], without, resume, acceptOutage } = request;
  const words = [
    ...hosts,
    ...(resume ? ["--resume"] : []),
    ...(without ? ["--without", without.join(",")] : []),
    ...(acceptOutage ? ["--accept-outage"] : []),
  ];
  const label = resume ? "Resume the run" : "Start the run";
  return (
    <AskingButton
      label={label}
      refusal={lackingRight()}
      asks={() => ({
        title: `Service ${count(turns.length, "host")}?`,
        text: <p>Each host runs its maintenance hook, or reboots. The run goes on if you close this page.</p>,
        command: commandLine`sojourn ${["maintain", ...words]}`,
        yes: label,
        no: "Not now",
        run: async () => {
          const answer = await post<Answer>("/maintenance", { ...request, accepted: risks });
          onStart();
          return answer;
        },
      })}
    />
  );
}
