/** The output of commands: tables and sentences for people, JSON for programs, errors on stderr. */

import type { ApiErrorBody } from "../contract/api.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { escapedJson } from "../system/escaped-json.ts";
import { printable } from "../system/printable.ts";

export { printable };

export type Column<Row> = {
  title: string;
  align?: "left" | "right";
  cell: (row: Row) => string;
  /**
   * If the terminal is too narrow, columns are left out, those with the highest rank first. A column without a rank
   * always stays.
   */
  rank?: number;
};

/**
 * Formats rows as a table with aligned columns, two spaces apart. Without rows, there is only the heading.
 */
export function formatTable<Row>(columns: readonly Column<Row>[], rows: readonly Row[]): string {
  const cells = [
    columns.map((column) => column.title),
    // Show a space at the beginning or the end of a name as `?`. Otherwise "beta " would look like "beta".
    ...rows.map((row) => columns.map((column) => printable(column.cell(row)).replace(/^ | $/g, "?"))),
  ];
  const widths = columns.map((_, index) => Math.max(...cells.map((line) => line[index]!.length)));
  const lines = cells.map((line) =>
    line
      .map((cell, index) =>
        columns[index]!.align === "right" ? cell.padStart(widths[index]!) : cell.padEnd(widths[index]!),
      )
      .join("  ")
      .trimEnd(),
  );
  return `${lines.join("\n")}\n`;
}

/** Formats a heading with `name value` lines below it, whose values are aligned. */
export function formatFields(
  fields: readonly (readonly [name: string, value: string | undefined])[],
): string {
  const shown = fields.filter((field): field is readonly [string, string] => field[1] !== undefined);
  const width = Math.max(0, ...shown.map(([name]) => name.length));
  return shown.map(([name, value]) => `  ${name.padEnd(width)}  ${printable(value)}\n`).join("");
}

export function printJson(value: unknown): void {
  process.stdout.write(`${escapedJson(value, 2)}\n`);
}

/** Thrown when the command line is wrong: exit code 2. */
export class UsageError extends Error {
  override readonly name = "UsageError";
}

export function describeFailure(cause: unknown, helpHint: string): ApiErrorBody {
  if (cause instanceof UsageError) {
    return { code: "USAGE", message: cause.message, remedy: helpHint, exitCode: 2 };
  }
  const body = nodeErrorOf(cause).toBody();
  // Add the hint to the command's help here, because the daemon does not know which command the user has typed.
  if (body.code === "USAGE") return { ...body, remedy: helpHint };
  if (body.code !== "INTERNAL" || !(cause instanceof Error && "code" in cause && "detail" in cause))
    return body;
  // The storage code has thrown this error, in a command that runs without a daemon. Use the error's own code, which
  // says more than INTERNAL.
  return { code: String(cause.code), message: cause.message, exitCode: body.exitCode };
}

/** Prints a warning about something that works, but not as well as the user may expect. */
export function printWarning({
  found,
  costs,
  remedy,
}: {
  found: string;
  costs: string;
  remedy: string;
}): void {
  process.stderr.write(`sojourn: ${printable(found)}\n${printable(costs)}\n  remedy: ${printable(remedy)}\n`);
}

/**
 * Prints an error on stderr: one line of JSON for programs; the message, the error code and the remedy for
 * people.
 */
export function printFailure(failure: ApiErrorBody, options: { json: boolean }): void {
  if (options.json) {
    process.stderr.write(`${escapedJson({ error: failure })}\n`);
    return;
  }
  const [sentence = "", ...lines] = failure.message.split("\n").map(printable);
  process.stderr.write(`${[`sojourn: ${sentence} (${printable(failure.code)})`, ...lines].join("\n")}\n`);
  if (failure.remedy !== undefined) process.stderr.write(`  remedy: ${printable(failure.remedy)}\n`);
}
