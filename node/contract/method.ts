/**
 * The definition of one RPC method of the daemon's control API. The validation of a request, the types of the handler
 * and the clients, the audit log, the HTTP route with its OpenAPI description, and the test of released results all
 * derive from this object.
 */

import type { z } from "zod";
import type { HostRight } from "./schemas/commands.ts";

/** Says when a host has another one carry out a method (CLUSTER.md §20). */
export type Forwarding<Params = never> = {
  /** The rights that the other host must have given with `sojourn allow`. */
  needs: readonly HostRight[];
  /**
   * `named`: to the host that the user names with `onHost`, and otherwise nowhere.
   * `owner`: also to the VM's host, if this host refuses the call with DOMAIN_ELSEWHERE.
   * `by-handler`: the handler sends it, because it keeps records of the other host's answers.
   */
  to: "named" | "owner" | "by-handler";
  /** With `owner`: whether these parameters mean this host, wherever the VM is. */
  staysHere?(params: Params): boolean;
  /**
   * A second call with the same parameters does no harm. Such a method needs no ticket, which saves a round trip. But it
   * waits a minute for a host that is down, so use this only for calls that continue a command.
   */
  isRepeatable?: true;
};

export const TO_OWNER = { needs: ["admin"], to: "owner" } as const;
export const TO_NAMED_HOST = { needs: ["admin"], to: "named" } as const;

export function byHandler(...needs: HostRight[]): Forwarding {
  return { needs, to: "by-handler" };
}

export type MethodDefinition = {
  params: z.ZodType;
  /** The schema of the result. A command prints the result unchanged for `--json`. */
  result: z.ZodType;
  /** The schema of the events. The daemon sends any number of them before the result. */
  event?: z.ZodType;
  /**
   * The parameters that the audit log records besides the VM and the reason. Never list one that holds a secret.
   * `false`: the method changes nothing, so the audit log leaves it out.
   */
  audited: readonly string[] | false;
  /** Every member of the cluster may call this method over the network (CLUSTER.md §21). Only for read-only methods. */
  isOpenToMembers?: true;
  /** Without this, the method is neither sent to another host, nor accepted from one as a command. */
  forwarded?: Forwarding;
  /** `domain` may also be the name of a VM that was removed. */
  findsRemovedDomains?: true;
  /**
   * Every visitor of the HTTP interface may call this method with GET; only for read-only methods. The path is below
   * `/api/v1`, and each `{part}` of it is a parameter. Routes that do more than call one method are in `api/http/`.
   */
  http?: { path: string; summary: string };
};

/** An RPC method that changes something must set neither `isOpenToMembers` nor `http`. */
type Guarded = { audited: false } | { isOpenToMembers?: never; http?: never };

/** Type-checks the definition of an RPC method, and keeps the exact types of its schemas. */
export function method<const Q extends MethodDefinition & Guarded>(definition: Q): Q {
  return definition;
}
