/** Says in plain words why a schema has refused a value. The validator's own texts are written for programmers. */

/** The fields of Zod's issues that are read here. Each `code` has some of the optional ones. */
export type SchemaIssue = {
  readonly code: string;
  readonly path: readonly PropertyKey[];
  readonly message: string;
  readonly expected?: string;
  readonly origin?: string;
  readonly minimum?: number | bigint;
  readonly maximum?: number | bigint;
  readonly inclusive?: boolean;
  readonly keys?: readonly string[];
  readonly values?: readonly unknown[];
};

const ISSUES_MAX = 5;
/** Matches Zod's default messages. Any other message comes from our schemas. */
const VALIDATORS_TEXT = /^(?:Invalid|Too|Unrecognized) /;
const TYPES: Readonly<Record<string, string>> = {
  string: "a text",
  number: "a number",
  int: "a whole number",
  boolean: "true or false",
  array: "a list",
  tuple: "a list",
  object: "an object",
  record: "an object",
};
const UNITS: Readonly<Record<string, string>> = { string: "character", array: "item" };

/** Describes the first five mistakes, each after the path of its field. */
export function explainIssues({ issues }: { issues: readonly SchemaIssue[] }): string {
  return issues
    .slice(0, ISSUES_MAX)
    .map((issue) => (issue.path.length === 0 ? "" : `${issue.path.join(".")}: `) + issueWords(issue))
    .join("; ");
}

/** Describes one mistake, without the path of its field: "must be a number". */
export function issueWords(issue: SchemaIssue): string {
  const { code, message, expected = "", inclusive = true, keys = [], values = [] } = issue;
  if (!VALIDATORS_TEXT.test(message)) return message;
  switch (code) {
    case "invalid_type":
      if (message.endsWith("received undefined")) return "is missing";
      return `must be ${TYPES[expected] ?? "of another type"}`;
    case "too_small":
      return limitWords(issue, inclusive ? "at least" : "more than", issue.minimum);
    case "too_big":
      return limitWords(issue, inclusive ? "at most" : "less than", issue.maximum);
    case "unrecognized_keys":
      return `there is no field ${keys.map((key) => `"${key}"`).join(" or ")}`;
    case "invalid_value":
      return `must be ${values.length > 1 ? "one of " : ""}${values.join(", ")}`;
    default:
      return "does not have the right form";
  }
}

function limitWords({ origin = "" }: SchemaIssue, relation: string, limit: number | bigint = 0): string {
  const unit = UNITS[origin];
  if (unit === undefined) return `must be ${relation} ${limit}`;
  return `must have ${relation} ${limit} ${unit}${limit === 1 ? "" : "s"}`;
}
