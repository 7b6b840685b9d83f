/** Turns a call of the control API into a line of the audit log. */

import type { Api, ApiMethod, AskedChange, AuditEntry, Caller } from "./api.ts";
import { methodOf } from "./methods.ts";

/** How a change ended: its result, and the other fields of its audit entry that are known only at the end. */
export type ChangeEnding = Pick<AuditEntry, "result"> & Partial<AuditEntry>;

/** Longest text of a parameter or a message, in characters, that is recorded. Longer ones are cut. */
const TEXT_LENGTH_MAX = 1024;

/**
 * Describes the change that a call asks for. Returns undefined if the method changes nothing. Leave out `params` if
 * they were not valid, because they could then contain anything, even a secret.
 */
export function changeOf(
  { method, params = {} }: { method: ApiMethod; params?: Record<string, unknown> },
  { caller, from }: { caller: Caller; from: string },
): AskedChange | undefined {
  const recorded = methodOf(method).audited;
  if (recorded === false) return undefined;
  const all = { ...params, ...fieldsOf(params.adopt), adopt: params.adopt && true } as Record<
    string,
    unknown
  >;
  const domain = textOf(method === "create" ? all.name : all.domain);
  const parameters = recorded.filter((key) => all[key] !== undefined).map((key) => [key, short(all[key])]);
  const reason = textOf(all.reason);
  return {
    at: new Date().toISOString(),
    caller,
    from,
    change: method,
    ...(domain === undefined ? {} : { domain }),
    ...(parameters.length === 0 ? {} : { parameters: Object.fromEntries(parameters) }),
    ...(reason === undefined ? {} : { reason }),
  };
}

/** If the caller named the VM by its id, adds the VM's name to the description of the change. */
export function withDomainName(
  asked: AskedChange,
  nameOf: (domain: string) => string | undefined,
): AskedChange {
  const { domain } = asked;
  const name = domain === undefined ? undefined : nameOf(domain);
  return domain === undefined || name === undefined ? asked : { ...asked, domain: name, domainId: domain };
}

/**
 * Takes the VM's name and id from the method's result, if the result has them. The caller may have given either of the
 * two, and the audit log records both.
 */
export function doneEnding(result: unknown): ChangeEnding {
  const { name, domain } = fieldsOf(result) as Partial<Api["start"]["result"]>;
  const isDomain = typeof name === "string" && typeof domain === "string";
  return { result: "done", ...(isDomain && { domain: name, domainId: domain }) };
}

export function failedEnding({ code, message }: { code: string; message: string }): ChangeEnding {
  return { result: "failed", error: { code, message: cut(message) } };
}

function fieldsOf(value: unknown): Record<string, unknown> {
  return typeof value === "object" && value !== null ? (value as Record<string, unknown>) : {};
}

function textOf(value: unknown): string | undefined {
  return typeof value === "string" ? cut(value) : undefined;
}

/** Returns the value as it is if its JSON is short, or else the beginning of that JSON. */
function short(value: unknown): unknown {
  const text = JSON.stringify(value) ?? "";
  return text.length <= TEXT_LENGTH_MAX ? value : cut(text);
}

function cut(text: string): string {
  return text.length <= TEXT_LENGTH_MAX ? text : `${text.slice(0, TEXT_LENGTH_MAX)}…`;
}
