/**
 * Errors that a peer can cause, and that a correct program must therefore expect. Callers match on `code`, never on
 * the text.
 *
 * A bug of our own is reported in another way: `assert`, `fail` and `unreachable` end the program. That is safe,
 * because the journal on disk says how to continue after a restart. No input from a peer may trigger one of them.
 */

import { explainIssues, type SchemaIssue } from "./issue-words.ts";

export type ProtocolErrorDetail =
  /** The peer sent a message that its current phase does not allow. */
  | { code: "PROTOCOL_UNEXPECTED_MESSAGE"; phase: string; message: string }
  /** A frame announced more bytes than its type may carry. */
  | { code: "PROTOCOL_FRAME_TOO_LARGE"; sizeBytes: number; limitBytes: number }
  /** The frame ended before its last field. */
  | { code: "PROTOCOL_FRAME_TRUNCATED"; sizeBytes: number; neededBytes: number }
  /** A field holds a value that the protocol does not allow. */
  | { code: "PROTOCOL_BAD_FIELD"; field: string; reason: string }
  /** The checksum of a frame does not match its bytes. */
  | { code: "PROTOCOL_BAD_CHECKSUM"; message: string }
  /** The frame has a mandatory message type that this version does not know. */
  | { code: "PROTOCOL_UNKNOWN_MESSAGE"; type: number }
  /** The peer speaks another version of the protocol. */
  | { code: "PROTOCOL_VERSION_MISMATCH"; ours: number; theirs: number };

/** An error with a code and details for callers, and a sentence for users. Its message has the code too, for logs. */
export class CodedError<Detail extends { code: string }> extends Error {
  readonly code: Detail["code"];
  readonly detail: Detail;

  constructor(detail: Detail, sentence: string, options?: ErrorOptions) {
    super(`${detail.code}: ${sentence}`, options);
    this.code = detail.code;
    this.detail = detail;
  }

  get sentence(): string {
    return this.message.replace(`${this.code}: `, "");
  }
}

export class ProtocolError extends CodedError<ProtocolErrorDetail> {
  constructor(detail: ProtocolErrorDetail, options?: ErrorOptions) {
    super(detail, sentenceOf(detail), options);
    this.name = "ProtocolError";
  }
}

function sentenceOf(detail: ProtocolErrorDetail): string {
  switch (detail.code) {
    case "PROTOCOL_UNEXPECTED_MESSAGE":
      return `the message "${detail.message}" is not allowed in the phase "${detail.phase}"`;
    case "PROTOCOL_FRAME_TOO_LARGE":
      return `a message has ${detail.sizeBytes} bytes, and the limit is ${detail.limitBytes}`;
    case "PROTOCOL_FRAME_TRUNCATED":
      return `a message ends after ${detail.sizeBytes} of ${detail.neededBytes} bytes`;
    case "PROTOCOL_BAD_FIELD":
      return `a received message has an invalid field ${detail.field}: ${detail.reason}`;
    case "PROTOCOL_BAD_CHECKSUM":
      return `the message "${detail.message}" has a wrong checksum`;
    case "PROTOCOL_UNKNOWN_MESSAGE":
      return `this version of Sojourn knows no message of type ${detail.type}`;
    case "PROTOCOL_VERSION_MISMATCH":
      return `the protocol has version ${detail.theirs} there, and ${detail.ours} here`;
  }
}

/** A bug of ours: the program reached a state that should be impossible. */
export class AssertionFailure extends Error {
  override readonly name = "AssertionFailure";
}

export function assert(condition: boolean, message = "invariant broken"): asserts condition {
  if (!condition) throw new AssertionFailure(`a bug in Sojourn, please report it (failed check: ${message})`);
}

export function unreachable(value: never): never {
  throw new AssertionFailure(`unreachable: ${JSON.stringify(value)}`);
}

/** Describes a value that was thrown, in words for users. JavaScript can throw any value, not only an `Error`. */
export function messageOf(thrown: unknown): string {
  if (thrown instanceof CodedError) return thrown.sentence;
  // The message of a schema's error is JSON.
  if (isSchemaError(thrown)) return `the data is not as expected (${explainIssues(thrown)})`;
  return thrown instanceof Error ? thrown.message : String(thrown);
}

function isSchemaError(thrown: unknown): thrown is { issues: readonly SchemaIssue[] } {
  return (thrown as Partial<Error> | null | undefined)?.name === "ZodError";
}

/** Converts a value that was thrown to an `Error`, unless it is one already. */
export function toError(thrown: unknown): Error {
  return thrown instanceof Error ? thrown : new Error(String(thrown));
}

/** Returns the result of `work`, or undefined if it throws. Only for synchronous work. */
export function quietly<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch {
    return undefined;
  }
}
