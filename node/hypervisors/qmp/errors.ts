/** The ways in which communication with QEMU by QMP can fail. Match on `code`, never on the text. */

import { CodedError } from "../../../protocol/errors.ts";

export type QmpErrorDetail =
  /** QEMU refused the command, or it failed. `class` and `description` are QEMU's own. */
  | { code: "QMP_ERROR"; command: string; class: string; description: string }
  /**
   * The connection could not be made. `isAbsent`: no process listens at the socket, so there is no QEMU. Otherwise
   * QEMU does not answer, perhaps because another client is connected: a QMP socket serves one client at a time.
   */
  | { code: "QMP_UNREACHABLE"; path: string; reason: string; isAbsent: boolean }
  /** The connection ended, and perhaps QEMU too. It is not known whether the command was carried out. */
  | { code: "QMP_CLOSED"; path: string; operation: string; reason: string }
  /** The peer sent something that is not QMP, or too much at once. The connection was closed. */
  | { code: "QMP_BAD_PEER"; path: string; reason: string };

export class QmpError extends CodedError<QmpErrorDetail> {
  constructor(detail: QmpErrorDetail, options?: ErrorOptions) {
    super(detail, sentenceOf(detail), options);
    this.name = "QmpError";
  }
}

function sentenceOf(detail: QmpErrorDetail): string {
  switch (detail.code) {
    case "QMP_ERROR":
      return `QEMU's command ${detail.command} failed: ${detail.description}`;
    case "QMP_UNREACHABLE":
      return `QEMU's socket ${detail.path} cannot be used: ${detail.reason}`;
    case "QMP_CLOSED":
      return `the connection to ${detail.path} ended during ${detail.operation}: ${detail.reason}`;
    case "QMP_BAD_PEER":
      return `the program at ${detail.path} does not speak QMP: ${detail.reason}`;
  }
}

/** A `catch` handler that ignores a command refused by QEMU, but rethrows a lost connection. */
export function ignoreRefusal(error: unknown): void {
  if (!(error instanceof QmpError) || error.code !== "QMP_ERROR") throw error;
}
