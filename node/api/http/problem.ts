/**
 * Turns errors into HTTP answers: `application/problem+json` (RFC 9457), with the same codes as the command line's.
 */

import { z } from "zod";
import type { ApiErrorBody } from "../../errors/control-errors.ts";
import { isNodeErrorCode, NODE_ERRORS } from "../../errors/errors.ts";
import { escapedJson } from "../../system/escaped-json.ts";

export const Problem = z.strictObject({
  type: z.string(),
  title: z.string().describe("what the code means"),
  status: z.int(),
  detail: z.string().describe("what happened here").exactOptional(),
  code: z.string().describe("match this"),
  remedy: z.string().exactOptional(),
  instance: z.string().describe("the request's name in the daemon's log"),
});
export type Problem = z.infer<typeof Problem>;

/** Errors that only the HTTP interface has; the control API does not know these codes. */
export const HTTP_PROBLEMS = {
  HTTP_HOST: [421, "The request was sent to a name that is not this server's."],
  HTTP_ORIGIN: [403, "Requests from pages of other sites are refused."],
  HTTP_TOKEN: [401, "A valid token is needed."],
  HTTP_TOKENS_WRONG: [429, "Too many wrong tokens were sent to this server."],
  HTTP_ROLE: [403, "The token's role does not allow this."],
  HTTP_NOT_FOUND: [404, "There is no such resource."],
  HTTP_METHOD: [405, "The resource does not support this method."],
  HTTP_BODY_TYPE: [415, "The body has to be JSON."],
  HTTP_BODY_LARGE: [413, "The body is too large."],
  HTTP_REQUEST: [400, "The request does not match the API's description."],
  HTTP_BUSY: [503, "Too many requests at once."],
} as const satisfies Record<string, readonly [status: number, title: string]>;
type HttpCode = keyof typeof HTTP_PROBLEMS;

/** The HTTP status of some errors. The status of all others follows from their exit code. */
const STATUS: Readonly<Record<string, number>> = {
  DOMAIN_UNKNOWN: 404,
  HOST_UNKNOWN: 404,
  MIGRATION_UNKNOWN: 404,
  NETWORK_UNKNOWN: 404,
  VBD_UNKNOWN: 404,
  COMMANDS_NOT_TAKEN: 403,
  COMMAND_TOO_NEW: 409,
  CONTROL_TOO_MANY_REQUESTS: 429,
  PEER_MISBEHAVED: 502,
  PEER_VERSION: 502,
  HOST_TOO_OLD: 409,
  PEER_REFUSED: 502,
  PEER_UNREACHABLE: 504,
  MIGRATION_INTERRUPTED: 503,
  DATA_PROCESS_DOWN: 503,
  DATA_PROCESS_SILENT: 503,
  STOPPING: 503,
  CONTROL_STOPPING: 503,
  HOST_SHORT: 503,
  DOMAIN_FROZEN: 503,
  INTERNAL: 500,
};
const RETRY_SECONDS = 2;

/** Handlers throw this error. The client sees `detail`, so it must not contain a path or a key. */
export class HttpError extends Error {
  readonly code: HttpCode;
  readonly remedy: string | undefined;

  constructor(code: HttpCode, detail: string, remedy?: string) {
    super(detail);
    this.name = "HttpError";
    this.code = code;
    this.remedy = remedy;
  }
}

/** Thrown when a call of the control API has failed. */
export class CallError extends Error {
  readonly body: ApiErrorBody;

  constructor(body: ApiErrorBody) {
    super(body.message);
    this.name = "CallError";
    this.body = body;
  }
}

/**
 * Describes the error for the client. If the error was unexpected, the client gets no details, only the request's id
 * (`instance`). The daemon's log has the details under this id.
 */
export function problemOf(error: unknown, instance: string): Problem {
  if (error instanceof HttpError) {
    const [status, title] = HTTP_PROBLEMS[error.code];
    const { message: detail, remedy } = error;
    return problem({ code: error.code, status, title, detail, remedy, instance });
  }
  const body = error instanceof CallError ? error.body : undefined;
  if (body === undefined || body.code === "INTERNAL") {
    const title = "An unexpected failure; the daemon's log has the request's id.";
    return problem({ code: "INTERNAL", status: 500, title, instance });
  }
  const { code, message: detail, remedy, exitCode } = body;
  const title = isNodeErrorCode(code) ? NODE_ERRORS[code].meaning : "The daemon refused.";
  const status = STATUS[code] ?? (exitCode === 2 ? 400 : exitCode === 4 ? 504 : 409);
  return problem({ code, status, title, detail, remedy, instance });
}

export function problemResponse(about: Problem, headers: Record<string, string> = {}): Response {
  return new Response(escapedJson(about), {
    status: about.status,
    headers: {
      "content-type": "application/problem+json",
      ...(about.status === 503 || about.status === 429 ? { "retry-after": String(RETRY_SECONDS) } : {}),
      ...(about.status === 401 ? { "www-authenticate": "Bearer" } : {}),
      ...headers,
    },
  });
}

type Facts = Pick<Problem, "code" | "status" | "title" | "instance"> &
  Record<"detail" | "remedy", string | undefined>;

function problem({ detail, remedy, ...rest }: Omit<Facts, "detail" | "remedy"> & Partial<Facts>): Problem {
  return {
    type: `/api/v1/problems/${rest.code}`,
    ...rest,
    ...(detail !== undefined && { detail }),
    ...(remedy !== undefined && { remedy }),
  };
}
