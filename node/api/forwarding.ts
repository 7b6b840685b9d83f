/**
 * Has another host carry out a method, if the method's contract says so (`forwarded`). A command that came from another
 * host is never passed on, because that host could then use rights that only this host has.
 */

import { quietly } from "../../protocol/errors.ts";
import type { ApiCall, ApiHandlers, ApiMethod } from "../contract/api.ts";
import { callerName } from "../contract/caller-name.ts";
import { API_METHODS, isForwardedByContract, methodOf } from "../contract/methods.ts";
import { knownPart, MovedOn } from "../control/commands/command-sender.ts";
import { ApiError } from "../errors/control-errors.ts";
import { NodeError } from "../errors/errors.ts";
import type { ApiDeps } from "./deps.ts";
import { domainElsewhere, hostCalled, hostNameOf, isOnLiveHost } from "./names.ts";

type Params = { domain?: string };
type Call = Omit<ApiCall<ApiMethod>, "emit"> & { emit(event: unknown): void };
type Handler = (params: Params, call: Call) => Promise<unknown>;
type Request = { method: ApiMethod; params: Params; call: Call };

/** Errors that name the other host, or that are about the way to it. */
const NAMING_THE_HOST = new Set(["COMMANDS_NOT_TAKEN", "HOST_TOO_OLD", "DOMAIN_ELSEWHERE"]);

export function withForwarding(deps: ApiDeps, handlers: ApiHandlers): ApiHandlers {
  const forwarding = API_METHODS.filter(isForwardedByContract).map((method): [ApiMethod, Handler] => {
    const own = handlers[method] as Handler;
    return [
      method,
      (params, call) => carryOut(deps, { method, params, call }, async () => own(params, call)),
    ];
  });
  return { ...handlers, ...Object.fromEntries(forwarding) };
}

async function carryOut(deps: ApiDeps, request: Request, here: () => Promise<unknown>): Promise<unknown> {
  const { method, params, call } = request;
  if (call.onHost !== undefined) {
    const { host } = hostCalled(deps, call.onHost);
    return host === deps.self ? here() : send(deps, host, request);
  }
  const forwarded = methodOf(method).forwarded!;
  if (forwarded.to !== "owner" || call.caller.kind === "host" || forwarded.staysHere?.(params as never))
    return here();
  // This host is asked first. So a method that has a meaning here, as for a replica, keeps it.
  try {
    return await here();
  } catch (error) {
    if (!isOnLiveHost(error)) throw error;
    const there = await domainElsewhere(deps, params.domain!);
    if (there === undefined) throw error;
    const byId = { ...request, params: { ...params, domain: there.id } };
    return followingMove(deps, there.host, { here, on: (host) => send(deps, host, byId) });
  }
}

/** Runs a command on `host`. If that host says that the VM has moved on, runs it on the new host, once. */
export async function followingMove<T>(
  { self }: Pick<ApiDeps, "self">,
  host: string,
  { here, on }: { here(): Promise<T>; on(host: string): Promise<T> },
): Promise<T> {
  try {
    return await on(host);
  } catch (error) {
    if (!(error instanceof MovedOn)) throw error;
    return error.movedTo === self ? here() : on(error.movedTo);
  }
}

async function send(deps: ApiDeps, host: string, { method, params, call }: Request): Promise<unknown> {
  const { result, event } = methodOf(method);
  const hostName = hostNameOf(deps, host);
  call.forwardedTo?.({ host, hostName });
  const command = { method, params, by: callerName(call.caller), userLeft: call.signal };
  const onEvent = (said: unknown): void => {
    // Ignore an event that cannot be read. The result is more important.
    const known = event && quietly(() => knownPart(event, said));
    if (known !== undefined) call.emit(known);
  };
  try {
    return knownPart(result, await deps.commands.send(host, command, onEvent));
  } catch (error) {
    // A NodeError is this host's own, and an ApiError is the other host's.
    if (error instanceof NodeError || !(error instanceof ApiError) || NAMING_THE_HOST.has(error.code))
      throw error;
    throw new ApiError({ ...error.toBody(), message: `on ${hostName}: ${error.message}` }, { cause: error });
  }
}
