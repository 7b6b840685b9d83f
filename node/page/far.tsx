/**
 * Buttons with commands for a VM on another host. They are disabled if that host does not accept commands from this
 * one.
 */

import { commandLine, toType } from "../../protocol/command-text.ts";
import type { DomainDetail, HostCommand, MemberRow, Status, TakenCommands } from "../contract/api.ts";
import { type List, part, type Refused } from "./client.ts";
import { isMovable, MoveButton, PowerButton } from "./commands.tsx";
import { useResource } from "./resources.ts";
import { Remedy } from "./states.tsx";

const ASK_AGAIN_MS = 10_000;

/**
 * Returns the reason why another host does not accept the command from this one. Returns undefined if it accepts the
 * command, or if the VM is on this host.
 */
export function useRefusal(hostName: string | undefined, command: HostCommand | "admin"): string | undefined {
  const path = hostName === undefined ? undefined : `/hosts/${part(hostName)}/commands`;
  const taken = useResource<TakenCommands>(path, ASK_AGAIN_MS).value;
  const self = useResource<Status>("/status").value?.hostName ?? "HOST";
  if (hostName === undefined) return undefined;
  if (taken === undefined) return `Asking ${hostName} whether it allows this …`;
  if (command === "admin") {
    if (taken.isAdmin) return undefined;
    return `Use the page of ${hostName}, or allow this there: ${toType`sojourn allow ${self} --admin`}`;
  }
  if (taken.commands.includes(command)) return undefined;
  return [taken.reason, taken.remedy].filter((text) => text !== undefined).join(": ");
}

export function FarPower({ domain }: { domain: DomainDetail }) {
  const isOn = domain.state === "running";
  const refusal = useRefusal(domain.hostName, isOn ? "stop" : "start");
  return <PowerButton {...{ domain, isOn, refusal }} />;
}

type FarMovesProps = { domain: DomainDetail; problem?: Refused };

/** A button for each host to which the VM could move. Shown if the VM's host did not say what a move would send. */
export function FarMoves({ domain, problem }: FarMovesProps) {
  const { hostName, name } = domain;
  const refusal = useRefusal(hostName, "migrate");
  const hosts = useResource<List<MemberRow>>("/hosts").value?.items ?? [];
  const others = hosts.filter((host) => host.state === "alive" && host.hostName !== hostName);
  return (
    <>
      {problem !== undefined && (
        <p class="quiet">
          {hostName} did not say what a move would send: {problem.problem.detail ?? problem.problem.title}.
          There: <code>{commandLine`sojourn plan ${name}`}</code>.
        </p>
      )}
      {refusal !== undefined && (
        <p>
          <Remedy text={refusal} />
        </p>
      )}
      {isMovable(domain) && (
        <ul class="plain">
          {others.map((host) => (
            <li key={host.host}>
              <b>{host.hostName}</b> <MoveButton {...{ domain, refusal }} to={host.hostName} costs="" />
            </li>
          ))}
        </ul>
      )}
    </>
  );
}
