/**
 * Sends requests to the daemon that served this page. The page imports only types from the schemas of the daemon's
 * API, not the schemas themselves.
 */

import { signal } from "@preact/signals";
import { session, signedOut } from "./session.ts";

export type List<T> = {
  items: readonly T[];
  next?: string;
  total?: number;
  answeredBy: string;
  at: string;
};

/** An error answer of the daemon, in the form of RFC 9457. */
export type Problem = {
  status: number;
  title: string;
  detail?: string;
  code?: string;
  remedy?: string;
  instance?: string;
};

export class Refused extends Error {
  readonly problem: Problem;

  constructor(problem: Problem) {
    super(problem.detail ?? problem.title);
    this.problem = problem;
  }
}

const ASK_TIMEOUT_MS = 15_000;

/**
 * The page's contact with the daemon. `atMs`: when the daemon last answered. `lostSinceMs`: since when it has not
 * answered; absent while it answers.
 */
export const contact = signal<{ atMs: number; lostSinceMs?: number }>({ atMs: Date.now() });

export function heardDaemon(): void {
  contact.value = { atMs: Date.now() };
}

export function lostContact(): void {
  contact.value = { lostSinceMs: Date.now(), ...contact.value };
}

/**
 * Sends a request to the daemon. Throws Refused if the daemon answers with an error, and TypeError if it does not
 * answer.
 */
export async function ask<T>(
  path: string,
  {
    method = "GET",
    body,
    timeoutMs = ASK_TIMEOUT_MS,
  }: { method?: string; body?: unknown; timeoutMs?: number } = {},
) {
  const token = session.value?.token ?? "";
  const headers: Record<string, string> = { authorization: `Bearer ${token}` };
  if (body !== undefined) headers["content-type"] = "application/json";
  const request = { method, headers, signal: AbortSignal.timeout(timeoutMs) };
  let answer: Response;
  try {
    answer = await fetch(`/api/v1${path}`, {
      ...request,
      ...(body !== undefined && { body: JSON.stringify(body) }),
    });
  } catch (error) {
    lostContact();
    throw error;
  }
  heardDaemon();
  if (answer.ok) return (answer.status === 204 ? undefined : await answer.json()) as T;
  if (answer.status === 401) signedOut(token);
  const isProblem = answer.headers.get("content-type")?.includes("problem+json") === true;
  throw new Refused(isProblem ? await answer.json() : { status: answer.status, title: answer.statusText });
}

/** Escapes a name so that it can be a part of a URL. */
export function part(name: string): string {
  return encodeURIComponent(name);
}
