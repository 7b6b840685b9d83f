/** Empties this host before maintenance: the button, the choice where its VMs go, and the progress. */

import { type Signal, signal } from "@preact/signals";
import { commandLine } from "../../protocol/command-text.ts";
import type { Drain, HostDetail, MemberRow } from "../contract/api.ts";
import { ask, type List, part } from "./client.ts";
import { type Answer, AskingButton } from "./commands.tsx";
import { drainTitle, isCurrent } from "./drain-words.ts";
import { useRefusal } from "./far.tsx";
import { now, useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { count } from "./words.ts";

/**
 * Where the VMs go. `nearest`: each to the host that already has most of its data. `host`: all to the host with this
 * name. `nowhere`: they are shut down.
 */
type Way = { to: "nearest" | "nowhere" } | { to: "host"; name: string };

/** `others` lists the hosts to which the VMs could move. */
type DrainButtonProps = { hostName: string; isSelf: boolean; others: readonly string[]; domains: number };

export function DrainButton({ hostName, isSelf, others, domains }: DrainButtonProps) {
  const commanded = isSelf ? undefined : hostName;
  const refusals = [useRefusal(commanded, "migrate"), useRefusal(commanded, "stop")];
  return (
    <AskingButton
      label="Drain"
      about={hostName}
      refusal={refusals.find((refusal) => refusal !== undefined)}
      asks={() => {
        const way = signal<Way>(firstWay(domains === 0 ? [] : others, isSelf));
        return {
          title: `Empty ${hostName}?`,
          text: <WayQuestion {...{ way, others, domains }} {...(!isSelf && { hostName })} />,
          yes: "Drain",
          no: "Not now",
          run: () =>
            ask<Answer>("/drains", { method: "POST", body: { host: hostName, ...bodyOf(way.value) } }),
        };
      }}
    />
  );
}

/** Returns the choice that is preselected. */
function firstWay([other]: readonly string[], isSelf: boolean): Way {
  if (other === undefined) return { to: "nowhere" };
  return isSelf ? { to: "nearest" } : { to: "host", name: other };
}

function bodyOf(way: Way): object {
  if (way.to === "host") return { to: way.name };
  return way.to === "nearest" ? { nearest: true } : {};
}

/** `hostName` names the host to empty, if it is not the one that serves the page. */
type WayQuestionProps = { way: Signal<Way>; others: readonly string[]; domains: number; hostName?: string };

function WayQuestion({ way, others, domains, hostName }: WayQuestionProps) {
  const { value } = way;
  const options = {
    nearest: ["--nearest"],
    nowhere: [],
    host: value.to === "host" ? ["--to", value.name] : [],
  };
  const words = ["drain", ...(hostName === undefined ? [] : [hostName]), ...options[value.to]];
  if (domains === 0) {
    return (
      <>
        <p>No VM runs there. The host goes into maintenance, and is chosen for no VM.</p>
        <code class="command">{commandLine`sojourn ${words}`}</code>
      </>
    );
  }
  return (
    <>
      <p>
        <label>
          {count(domains, "VM")} will{" "}
          <select
            onInput={({ currentTarget: { value: chosen } }) => {
              way.value = chosen.startsWith("=")
                ? { to: "host", name: chosen.slice(1) }
                : { to: chosen === "nearest" ? "nearest" : "nowhere" };
            }}
          >
            {others.length > 0 && hostName === undefined && (
              <option value="nearest">each move to the host that lacks least of it</option>
            )}
            {others.map((name) => (
              <option key={name} value={`=${name}`}>
                move to {name}
              </option>
            ))}
            <option value="nowhere">be shut down</option>
          </select>
        </label>
      </p>
      {value.to === "nowhere" && (
        <p>
          <code>sojourn undrain</code> starts them again. A VM with automatic failover moves to the host that
          would take it over instead.
        </p>
      )}
      {value.to !== "nowhere" && (
        <p>The guests run meanwhile. One that cannot move is named, and goes on running here.</p>
      )}
      <code class="command">{commandLine`sojourn ${words}`}</code>
      {value.to !== "nowhere" && (
        <p class="quiet after">On the command line, a VM that cannot move is shut down.</p>
      )}
    </>
  );
}

/** Says that a host is in maintenance, and offers to end that, unless a rolling maintenance will. */
export function InMaintenance({
  host: { hostName, maintenance },
  running,
}: {
  host: MemberRow;
  running: number;
}) {
  if (maintenance === undefined) return null;
  return (
    <p>
      It is in maintenance, and is chosen for no VM.{" "}
      {running === 0 ? "No VM runs on it." : <b class="warn">It still runs {count(running, "VM")}.</b>}{" "}
      {maintenance.run === undefined && (
        <AskingButton
          label="End maintenance"
          isSmall
          asks={() => ({
            title: `Let ${hostName} take VMs again?`,
            text: (
              <p>
                This starts and moves no VM. <code>sojourn undrain --back</code> on {hostName} does.
              </p>
            ),
            yes: "Take VMs again",
            no: "Not now",
            run: () => ask<Answer>(`/hosts/${part(hostName)}/end-maintenance`, { method: "POST", body: {} }),
          })}
        />
      )}
    </p>
  );
}

/** Shows the last drain of a host that was begun on this page's host, unless its result no longer holds. */
export function LastDrain({ host }: { host: HostDetail }) {
  const drains = useResource<List<Drain>>("/drains").value?.items;
  const drain = drains?.find((each) => each.hostName === host.hostName);
  if (drain === undefined || !isCurrent(drain, host)) return null;
  const { state, domains } = drain;
  return (
    <>
      <h2>{drainTitle(drain, now.value)}</h2>
      {state === "running" && <CancelDrain drain={drain} />}
      {drain.problem && <p class="warn">{drain.problem}</p>}
      <table class="stack">
        <tbody>
          {domains.map((moved) => (
            <tr key={moved.domain}>
              <td>
                <a href={linkTo("domains", moved.name)}>{moved.name}</a>
              </td>
              <td class={moved.outcome === "failed" ? "warn" : ""}>
                <Outcome moved={moved} />
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </>
  );
}

function Outcome({ moved: { outcome, to, migration, reason } }: { moved: Drain["domains"][number] }) {
  if (outcome === "failed") return <>stays: {reason}</>;
  if (outcome === "stopped") return <>shut down{reason === undefined ? "" : `: ${reason}`}</>;
  if (outcome === "moved")
    return (
      <>
        moved to {to}
        {reason === undefined ? "" : `: ${reason}`}
      </>
    );
  if (migration === undefined) return <>waits</>;
  return <a href={linkTo("migrations", migration)}>on its way to {to}</a>;
}

function CancelDrain({ drain: { id } }: { drain: Drain }) {
  return (
    <p>
      <AskingButton
        label="Stop draining"
        isSmall
        asks={() => ({
          title: "Stop draining?",
          text: <p>What has moved stays where it is now. What has not been handed over stays here.</p>,
          yes: "Stop draining",
          no: "Go on",
          run: () => ask<Answer>(`/drains/${part(id)}/cancel`, { method: "POST", body: {} }),
        })}
      />
    </p>
  );
}
