/**
 * One question to the daemon, which is a method of the control API. The check of a request, the types of its handler
 * and its clients, the audit log, the HTTP route with its OpenAPI description, and the test of released results all
 * follow from this object.
 */

import type { z } from "zod";

export type MethodDefinition = {
  params: z.ZodType;
  /** The answer. A command prints it unchanged for `--json`. */
  result: z.ZodType;
  /** The daemon sends any number of these before the answer. */
  event?: z.ZodType;
  /**
   * The parameters that the audit log records besides the domain and the reason. Never list one that holds a secret.
   * `false`: the question changes nothing, so the audit log leaves it out.
   */
  audited: readonly string[] | false;
  /** Every member of the cluster may ask this over the network (CLUSTER.md §21). Only for questions that change nothing. */
  isOpenToMembers?: true;
  /** `domain` may also be the name of a domain that was removed. */
  findsRemovedDomains?: true;
  /**
   * Every visitor of the HTTP interface may ask this with GET; only for questions that change nothing. The path is below
   * `/api/v1`, and each `{part}` of it is a parameter. Routes that do more than ask one question are in `api/http/`.
   */
  http?: { path: string; summary: string };
};

/** A question that changes something must set neither `isOpenToMembers` nor `http`. */
type Guarded = { audited: false } | { isOpenToMembers?: never; http?: never };

/** Checks the form of a question, and keeps the exact types of its schemas. */
export function method<const Q extends MethodDefinition & Guarded>(definition: Q): Q {
  return definition;
}
