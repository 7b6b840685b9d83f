/**
 * Errors of the control socket itself, and the form in which every error of the daemon reaches a client.
 *
 * The daemon sends an error as an `ApiErrorBody`; the client throws it as an `ApiError` with the same code.
 * So a caller handles "no such domain" and "no daemon" in the same way.
 */

import { DAEMON_START } from "./daemon-start.ts";

/**
 * An error as it is sent over the socket. Programs should compare `code`. `exitCode` tells where the VM is (see
 * error-entry.ts).
 */
export type ApiErrorBody = {
  code: string;
  message: string;
  remedy?: string;
  detail?: Record<string, unknown>;
  exitCode: number;
};

export type ControlErrorDetail =
  | { code: "CONTROL_NO_DAEMON"; socketPath: string; reason: string }
  | { code: "CONTROL_NOT_PERMITTED"; socketPath: string }
  | { code: "CONTROL_BAD_SOCKET_PATH"; socketPath: string; reason: string }
  | { code: "CONTROL_SOCKET_IN_USE"; socketPath: string }
  | { code: "CONTROL_CONNECTION_LOST"; method: string }
  | { code: "CONTROL_BAD_RESPONSE"; reason: string }
  | { code: "CONTROL_BAD_REQUEST"; reason: string }
  | { code: "CONTROL_UNKNOWN_METHOD"; method: string }
  | { code: "CONTROL_BAD_PARAMS"; method: string; reason: string }
  | { code: "CONTROL_TOO_MANY_REQUESTS"; requestsMax: number }
  | { code: "CONTROL_STOPPING"; method: string };

export const CONTROL_MEANINGS: Record<ControlErrorDetail["code"], string> = {
  CONTROL_NO_DAEMON: "No daemon answers on the socket.",
  CONTROL_NOT_PERMITTED: "The socket belongs to another user.",
  CONTROL_BAD_SOCKET_PATH: "The path is not valid for a unix socket, or another file is there.",
  CONTROL_SOCKET_IN_USE: "This daemon cannot open its socket: another daemon answers there.",
  CONTROL_CONNECTION_LOST: "The daemon ended before it answered; it may have done what was asked.",
  CONTROL_BAD_RESPONSE: "The client cannot read the daemon's answer.",
  CONTROL_BAD_REQUEST: "The server cannot read the request; it closes the connection.",
  CONTROL_UNKNOWN_METHOD: "This daemon has no such method.",
  CONTROL_BAD_PARAMS: "The method's parameters are not valid.",
  CONTROL_TOO_MANY_REQUESTS: "The connection has too many unanswered requests.",
  CONTROL_STOPPING: "The daemon is stopping and answers no more requests.",
};

export class ApiError extends Error {
  readonly code: string;
  readonly remedy: string | undefined;
  readonly detail: Record<string, unknown> | undefined;
  readonly exitCode: number;

  constructor(body: ApiErrorBody, options?: ErrorOptions) {
    super(body.message, options);
    this.name = "ApiError";
    this.code = body.code;
    this.remedy = body.remedy;
    this.detail = body.detail;
    this.exitCode = body.exitCode;
  }

  toBody(): ApiErrorBody {
    return {
      code: this.code,
      message: this.message,
      ...(this.remedy === undefined ? {} : { remedy: this.remedy }),
      ...(this.detail === undefined ? {} : { detail: this.detail }),
      exitCode: this.exitCode,
    };
  }
}

export function controlError(detail: ControlErrorDetail, options?: ErrorOptions): ApiError {
  const { code, ...fields } = detail;
  const { remedy, exitCode = 1, message } = explain(detail);
  return new ApiError(
    { code, message, ...(remedy === undefined ? {} : { remedy }), detail: fields, exitCode },
    options,
  );
}

type Explanation = { message: string; remedy?: string; exitCode?: number };

function explain(detail: ControlErrorDetail): Explanation {
  switch (detail.code) {
    case "CONTROL_NO_DAEMON":
      return {
        message: `no daemon answers at ${detail.socketPath}`,
        remedy: `start it with ${DAEMON_START}, or name another socket with --address or SOJOURN_ADDR`,
      };
    case "CONTROL_NOT_PERMITTED":
      return {
        message: `the socket ${detail.socketPath} belongs to another user`,
        remedy: "run the command as the user that runs the daemon",
      };
    case "CONTROL_BAD_SOCKET_PATH":
      return {
        message: `${detail.socketPath} cannot be the control socket: ${detail.reason}`,
        remedy: "choose another path in the configuration (api.socketPath) or with --address",
      };
    case "CONTROL_SOCKET_IN_USE":
      return {
        message: `another daemon answers at ${detail.socketPath}`,
        remedy: "stop the other daemon, or use another data folder: each has one daemon",
      };
    case "CONTROL_CONNECTION_LOST":
      return lost(detail.method);
    case "CONTROL_BAD_RESPONSE":
      return {
        message: `the daemon's answer cannot be read: ${detail.reason}`,
        remedy: "compare `sojourn --version` with the daemon's",
      };
    case "CONTROL_BAD_REQUEST":
      return { message: `the request cannot be read: ${detail.reason}`, exitCode: 2 };
    case "CONTROL_UNKNOWN_METHOD":
      return { message: `this daemon has no method ${JSON.stringify(detail.method)}`, exitCode: 2 };
    case "CONTROL_BAD_PARAMS":
      return { message: `invalid parameters for ${detail.method}: ${detail.reason}`, exitCode: 2 };
    case "CONTROL_TOO_MANY_REQUESTS":
      return { message: `more than ${detail.requestsMax} requests at once`, remedy: "try again in a moment" };
    case "CONTROL_STOPPING":
      return lost(detail.method);
  }
}

/**
 * Explains a lost connection with the daemon. Only a migration may go on without its caller, so only
 * `migrate` exits with 4 (undecided).
 */
function lost(method: string): Explanation {
  const message = `the daemon stopped before it had answered ${method}`;
  if (method !== "migrate")
    return { message, remedy: `${DAEMON_START} starts it again; then \`sojourn list\` shows the VMs` };
  return {
    message,
    remedy: `${DAEMON_START} starts it again, and it resumes the migration from its journal; then \`sojourn show\` says where the VM is`,
    exitCode: 4,
  };
}
