/**
 * The part of a VM's view that shows and changes its replication and failover, with its recovery points and test boots.
 */

import { type Signal, signal } from "@preact/signals";
import { commandLine } from "../../protocol/command-text.ts";
import type { DomainDetail, MemberRow, Protection, TriedCopy } from "../contract/api.ts";
import { bandwidthText } from "../system/bandwidth-text.ts";
import { ask, type List, part } from "./client.ts";
import { type Answer, AskingButton } from "./commands.tsx";
import { useRefusal } from "./far.tsx";
import { now, useResource } from "./resources.ts";
import { Remedy } from "./states.tsx";
import { ago, asSentence, clock, count, size, span, when } from "./words.ts";

const ASK_AGAIN_MS = 10_000;
const INTERVALS = [10, 60, 300, 900, 3600, 6 * 3600, 86_400];

/** `refusal`: why this page cannot change the VM's replication; undefined if it can. */
type Props = { domain: DomainDetail; refusal: string | undefined };

export function Replication({ domain, isHere }: { domain: DomainDetail; isHere: boolean }) {
  const { id, name, hostName, replicas, protection = [] } = domain;
  // On the VM's host, a left-over copy may have the points of a replication that has ended.
  const hasPoints = protection.length > 0 || replicas.some(({ kind }) => isHere || kind === "replica");
  const listed = useResource<List<Protection>>(
    hasPoints ? `/domains/${part(id)}/points` : undefined,
    ASK_AGAIN_MS,
  );
  const trials = useResource<List<TriedCopy>>(`/domains/${part(id)}/trials`, ASK_AGAIN_MS).value?.items ?? [];
  const held = listed.value?.items ?? [];
  const rows = [...protection, ...held.filter(({ host }) => protection.every((copy) => copy.host !== host))];
  const refusal = useRefusal(isHere ? undefined : hostName, "admin");
  return (
    <>
      <h2>Replication</h2>
      {rows.length === 0 ? (
        <p class="quiet">{isHere ? `${name} is not replicated.` : `No replica of ${name} is known here.`}</p>
      ) : (
        <table class="stack">
          <thead>
            <tr>
              <th scope="col">Replica on</th>
              <th scope="col">Schedule</th>
              <th scope="col">Recovery points</th>
              <th scope="col">Test boot</th>
              <td />
            </tr>
          </thead>
          <tbody>
            {rows.map((copy) => (
              <tr key={copy.host}>
                <td>{copy.hostName}</td>
                <td>{scheduleText(copy, isHere)}</td>
                <td>
                  <Points copy={copy} kept={held.find(({ host }) => host === copy.host)?.kept ?? []} />
                </td>
                <td data-before="test boot: ">
                  <Trial trial={trials.find((each) => each.hostName === copy.hostName)} />
                </td>
                <td class="num">
                  {copy.everySeconds !== undefined && (
                    <>
                      <ScheduleButton domain={domain} refusal={refusal} held={held} present={copy} />{" "}
                      <EndButton domain={domain} refusal={refusal} host={copy.hostName} />
                    </>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      <p class="after">
        <ScheduleButton domain={domain} refusal={refusal} held={held} />{" "}
        <FailoverButton domain={domain} refusal={refusal} />
      </p>
    </>
  );
}

function scheduleText({ everySeconds, keep = 1, quiesce, bandwidth }: Protection, isHere: boolean): string {
  if (everySeconds === undefined) return isHere ? "gets no more points" : "";
  const options = [
    ...(keep > 1 ? [`keeps ${keep}`] : []),
    ...(quiesce ? ["quiesced"] : []),
    ...(bandwidth ? [`at most ${bandwidthText(bandwidth)}`] : []),
  ];
  return [`every ${span(everySeconds)}`, ...options].join(", ");
}

function Points({ copy, kept }: { copy: Protection; kept: NonNullable<Protection["kept"]> }) {
  const { point, isLast, behindBytes, late } = copy;
  const none = kept.length === 0 ? "no point yet" : "no point since the VM has moved";
  const behind =
    isLast || behindBytes === 0 ? ", lacks nothing" : behindBytes ? `, ${size(behindBytes)} behind` : "";
  return (
    <>
      {point === undefined ? none : `point ${point.name}, taken ${ago(ageOf(point.at))}${behind}`}
      {late !== undefined && <span class="warn">; late, because {late}</span>}
      {kept.length > (point === undefined ? 0 : 1) && (
        <details>
          <summary>{count(kept.length, "point")} kept</summary>
          <ul class="plain">
            {kept.map(({ name, at, ownEndUntil, laterStateUntil, setAsideUntil }) => (
              <li key={`${name} ${at}`}>
                <span class="mono">{name}</span> of {clock(at, { seconds: true })}, {ago(ageOf(at))}
                {ownEndUntil !== undefined && <span class="quiet">; the last state before the takeover</span>}
                {laterStateUntil !== undefined && <span class="quiet">; later than the VM's own state</span>}
                {setAsideUntil !== undefined && <span class="quiet">; set aside</span>}
              </li>
            ))}
          </ul>
        </details>
      )}
    </>
  );
}

function ageOf(at: string): number {
  return Math.max(0, (now.value - Date.parse(at)) / 1000);
}

function Trial({ trial }: { trial: TriedCopy | undefined }) {
  const { last, schedule, problem } = trial ?? {};
  return (
    <>
      {last === undefined && <span class="quiet">none known</span>}
      {last?.hasBooted === true && `booted ${when(last.at, now.value)}`}
      {last?.hasBooted === false && (
        <span class="warn">
          did not boot {when(last.at, now.value)}: {last.reason}
        </span>
      )}
      {schedule && <span class="quiet">; every {span(schedule.everySeconds)}</span>}
      {problem !== undefined && <span class="warn">; {problem}</span>}
    </>
  );
}

/** `mibPerSecond`: the bandwidth limit; 0 for none, and undefined if it depends on the hour. */
type Schedule = { everySeconds: number; keep: number; quiesce: boolean; mibPerSecond: number | undefined };

/** The form's host, and the fields that the operator has touched. */
type Typed = { host: string } & Partial<Schedule>;

/** Returns what the host gets if the operator changes nothing. `copy` may be of a replication that has ended. */
function scheduleOf(copy: Protection | undefined): Schedule {
  const { everySeconds = 60, keep, quiesce = false, bandwidth = [] } = copy ?? {};
  const [{ bytesPerSecond = 0, hours = undefined } = {}] = bandwidth;
  return {
    everySeconds,
    keep: keep ?? (copy?.everySeconds === undefined ? Math.max(1, pointsIn(copy)) : 1),
    quiesce,
    mibPerSecond: hours === undefined ? bytesPerSecond / 2 ** 20 : undefined,
  };
}

/** Counts the points to which the number to keep applies. */
function pointsIn(copy: Protection | undefined): number {
  const counted = copy?.kept?.filter(
    (each) => !(each.ownEndUntil ?? each.laterStateUntil ?? each.setAsideUntil),
  );
  return counted?.length ?? 0;
}

/** `held`: the hosts that have recovery points, also from a replication that has ended. */
type ScheduleProps = Props & { held: readonly Protection[]; present?: Protection };

/** A button that begins a replication to one more host, or changes the `present` one. */
function ScheduleButton({ domain, refusal, held, present }: ScheduleProps) {
  const { id, name, hostName, protection = [] } = domain;
  const members = useResource<List<MemberRow>>("/hosts?limit=64").value?.items ?? [];
  const taken = new Set([hostName, ...protection.map((copy) => copy.hostName)]);
  const free = members.flatMap((host) =>
    host.state === "alive" && !taken.has(host.hostName) ? [host.hostName] : [],
  );
  const hosts = present === undefined ? free : [present.hostName];
  const asks = () => {
    const typed = signal<Typed>({ host: hosts[0]! });
    return {
      title: present ? `Change the replication of ${name}?` : `Replicate ${name}?`,
      text: <ScheduleForm name={name} hosts={hosts} held={held} present={present} typed={typed} />,
      yes: present ? "Change" : "Replicate",
      no: "Not now",
      run: () => {
        const { host, mibPerSecond, ...rest } = typed.value;
        const limit = mibPerSecond !== undefined && {
          bandwidth: mibPerSecond === 0 ? [] : [{ bytesPerSecond: Math.round(mibPerSecond * 2 ** 20) }],
        };
        return ask<Answer>(`/domains/${part(id)}/replication/${part(host)}`, {
          method: "PUT",
          body: { ...rest, ...limit },
        });
      },
    };
  };
  return (
    <AskingButton
      label={present ? "Change" : "Replicate"}
      about={present ? `the replication to ${present.hostName}` : name}
      isSmall={present !== undefined}
      refusal={refusal ?? (hosts.length === 0 ? "No further host is up." : undefined)}
      asks={asks}
    />
  );
}

type FormProps = {
  name: string;
  hosts: readonly string[];
  held: readonly Protection[];
  present: Protection | undefined;
  typed: Signal<Typed>;
};

/** Returns the options of `sojourn protect` that do what the form does. */
function wordsOf({ host, everySeconds, keep, quiesce, mibPerSecond }: Typed): string[] {
  return [
    ...["--on", host],
    ...(everySeconds === undefined ? [] : ["--every", `${everySeconds}s`]),
    ...(keep === undefined ? [] : ["--keep", `${keep}`]),
    ...(quiesce === undefined ? [] : [quiesce ? "--quiesce" : "--no-quiesce"]),
    ...(mibPerSecond === undefined
      ? []
      : ["--bandwidth", mibPerSecond === 0 ? "unlimited" : `${mibPerSecond}MiB`]),
  ];
}

function ScheduleForm({ name, hosts, held, present, typed }: FormProps) {
  const { host } = typed.value;
  const copy = held.find(({ hostName }) => hostName === host);
  const before = scheduleOf(present ?? copy);
  const { everySeconds, keep, quiesce } = { ...before, ...typed.value };
  const set = (change: Partial<Typed>): void => {
    typed.value = { ...typed.value, ...change };
  };
  const points = pointsIn(copy);
  const intervals = [...new Set([...INTERVALS, everySeconds])].sort((a, b) => a - b);
  return (
    <>
      <div class="fields">
        <label>
          Host{" "}
          <select value={host} onInput={({ currentTarget }) => set({ host: currentTarget.value })}>
            {hosts.map((each) => (
              <option key={each}>{each}</option>
            ))}
          </select>
        </label>
        <label>
          A recovery point every{" "}
          <select
            value={everySeconds}
            onInput={({ currentTarget }) => set({ everySeconds: Number(currentTarget.value) })}
          >
            {intervals.map((seconds) => (
              <option key={seconds} value={seconds}>
                {span(seconds)}
              </option>
            ))}
          </select>
        </label>
        <label>
          Points to keep{" "}
          <input
            type="number"
            min={1}
            required
            key={host}
            defaultValue={`${keep}`}
            onInput={({ currentTarget }) => set({ keep: Number(currentTarget.value) })}
          />
        </label>
        <label>
          Most MiB per second{" "}
          <input
            type="number"
            min={0}
            step="any"
            defaultValue={`${before.mibPerSecond || ""}`}
            placeholder={before.mibPerSecond === undefined ? "by the hour" : "any"}
            onInput={({ currentTarget }) => set({ mibPerSecond: Number(currentTarget.value) })}
          />
        </label>
        <label>
          <input
            type="checkbox"
            checked={quiesce}
            onInput={({ currentTarget }) => set({ quiesce: currentTarget.checked })}
          />{" "}
          Freeze the guest's file systems for each point; needs its guest agent
        </label>
      </div>
      {typed.value.keep !== undefined && points > keep && (
        <p class="warn">
          {host} has {count(points, "recovery point")} of {name}. Those beyond the number to keep are deleted.
        </p>
      )}
      <code class="command">{commandLine`sojourn protect ${name} ${wordsOf(typed.value)}`}</code>
    </>
  );
}

function EndButton({ domain, refusal, host }: Props & { host: string }) {
  const { id, name, restart, protection = [] } = domain;
  // Failover without a replica would only suspend the guest when its lease is lost, so it ends with the last
  // replication.
  const endsFailover = restart !== undefined && protection.length === 1;
  const asks = () => ({
    title: `End the replication of ${name} to ${host}?`,
    text: (
      <p>
        The replica on {host} stays as it is, and gets no more recovery points.
        {endsFailover && " It is the last one, so automatic failover ends, too."}
      </p>
    ),
    command: endsFailover
      ? commandLine`sojourn end replication ${name}`
      : commandLine`sojourn end replication ${name} ${host}`,
    yes: "End replication",
    no: "Go on",
    run: () =>
      ask<Answer>(`/domains/${part(id)}/replication${endsFailover ? "" : `/${part(host)}`}`, {
        method: "DELETE",
      }),
  });
  return (
    <AskingButton label="End" about={`the replication to ${host}`} isSmall refusal={refusal} asks={asks} />
  );
}

function FailoverButton({ domain: { id, name, restart, protection = [] }, refusal }: Props) {
  const change = (request: { method: string; body?: object }): Promise<Answer> =>
    ask(`/domains/${part(id)}/failover`, request);
  const asks = () =>
    restart === undefined
      ? {
          title: `Fail ${name} over automatically when its host is lost?`,
          text: (
            <p>
              It then boots from its last recovery point on another host, after about 30 s. That takes three
              hosts. If its host is cut off from both others for 12 s, {name} is suspended.
              {protection.length === 0 &&
                ` This also begins to replicate ${name}, which copies its disks to another host.`}
            </p>
          ),
          command: commandLine`sojourn protect ${name} --failover`,
          yes: "Turn on",
          no: "Not now",
          run: () => change({ method: "PUT", body: {} }),
        }
      : {
          title: `End the automatic failover of ${name}?`,
          text: <p>The replication goes on. If its host is lost, an operator has to recover it.</p>,
          command: commandLine`sojourn end failover ${name}`,
          yes: "Turn off",
          no: "Keep it",
          run: () => change({ method: "DELETE" }),
        };
  return (
    <AskingButton label={restart ? "Turn failover off" : "Turn failover on"} refusal={refusal} asks={asks} />
  );
}

/** The lines about automatic failover in a VM's list of facts. */
export function FailoverFacts({ domain: { restart } }: { domain: DomainDetail }) {
  if (restart === undefined) return null;
  const { state, says, remedy, voters } = restart;
  return (
    <>
      <dt>Failover</dt>
      <dd>
        <span class={state === "ready" || state === "stopped" ? "" : "warn"}>{says}</span>{" "}
        {remedy && <Remedy text={asSentence(remedy)} />}
      </dd>
      <dt>Voters</dt>
      <dd>
        {voters
          .map(({ hostName, answers }) => (answers === false ? `${hostName} (silent)` : hostName))
          .join(", ")}
      </dd>
    </>
  );
}
