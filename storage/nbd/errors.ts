/** Failures between an NBD client and its server that a correct program must expect. Callers match on `code`. */

import { CodedError } from "../../protocol/errors.ts";

export type NbdErrorDetail =
  /** The other side broke the protocol. The connection cannot be used any more. */
  | { code: "NBD_PROTOCOL"; reason: string }
  /** The server has no export of that name, or not at the moment. */
  | { code: "NBD_EXPORT_UNKNOWN"; reply: number }
  /** The server refused an option that this client needs. */
  | { code: "NBD_OPTION_REFUSED"; option: number; reply: number }
  /** The server answered a request with an error number (one of Linux's). */
  | { code: "NBD_REPLY_ERROR"; command: number; errno: number }
  /** The connection was lost, or could not be made. Unanswered requests may or may not have been performed. */
  | { code: "NBD_CONNECTION_LOST"; reason: string }
  /** The client was closed by the code that owns it. */
  | { code: "NBD_CLOSED" }
  /** After a reconnect the export has another size, so it is not the one that the requests were meant for. */
  | { code: "NBD_SIZE_CHANGED"; sizeBytes: number; expectedBytes: number }
  /** An export of that name is registered already. */
  | { code: "NBD_EXPORT_EXISTS"; name: string }
  /** Another server listens on that unix socket. */
  | { code: "NBD_SOCKET_IN_USE"; path: string };

export class NbdError extends CodedError<NbdErrorDetail> {
  constructor(detail: NbdErrorDetail, options?: ErrorOptions) {
    super(detail, sentenceOf(detail), options);
    this.name = "NbdError";
  }
}

function sentenceOf(detail: NbdErrorDetail): string {
  switch (detail.code) {
    case "NBD_PROTOCOL":
      return `the other side broke the NBD protocol: ${detail.reason}`;
    case "NBD_EXPORT_UNKNOWN":
      return "the NBD server has no such export";
    case "NBD_OPTION_REFUSED":
      return `the NBD server refused option ${detail.option} with reply ${detail.reply}`;
    case "NBD_REPLY_ERROR":
      return `the NBD server answered command ${detail.command} with error ${detail.errno}`;
    case "NBD_CONNECTION_LOST":
      return `the NBD connection was lost: ${detail.reason}`;
    case "NBD_CLOSED":
      return "the NBD connection is closed";
    case "NBD_SIZE_CHANGED":
      return `the NBD export has ${detail.sizeBytes} bytes now, and had ${detail.expectedBytes}`;
    case "NBD_EXPORT_EXISTS":
      return `there is an NBD export ${detail.name} already`;
    case "NBD_SOCKET_IN_USE":
      return `another server listens on ${detail.path}`;
  }
}

export function protocolError(reason: string): NbdError {
  return new NbdError({ code: "NBD_PROTOCOL", reason });
}
