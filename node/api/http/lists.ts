/**
 * Cursor pagination for long lists. The client names the last row it has, not an offset, so it misses no row when
 * others are added or removed between requests.
 */

import { z } from "zod";
import { Count } from "../../contract/schemas/values.ts";
import { QueryCount } from "./route.ts";

const LIMIT = 100;
const LIMIT_MAX = 1000;

export const ListQuery = z.strictObject({
  limit: QueryCount.refine((count) => count >= 1 && count <= LIMIT_MAX, `must be 1 to ${LIMIT_MAX}`)
    .describe(`rows at once; ${LIMIT} unless given`)
    .exactOptional(),
  after: z.string().max(1024).describe("next of the answer before").exactOptional(),
});

/** Makes the schema of a list whose rows have the schema `row`. */
export function listOf<Row extends z.ZodType>(row: Row) {
  return z.strictObject({
    items: z.array(row).readonly(),
    next: z.string().describe("the value of after for the next part; absent at the end").exactOptional(),
    total: Count.describe("rows of all parts together").exactOptional(),
    answeredBy: z.string().describe("the host that answers"),
    at: z.iso.datetime(),
  });
}

/** Sorts the rows by `keyOf`, and returns the requested page. Keys must be unique. */
export function partOf<Row>(
  rows: readonly Row[],
  keyOf: (row: Row) => string,
  { limit = LIMIT, after }: z.output<typeof ListQuery>,
): { items: readonly Row[]; next?: string; total: number } {
  const last = after === undefined ? undefined : Buffer.from(after, "base64url").toString();
  const keyed = rows
    .map((row) => ({ row, key: keyOf(row) }))
    .filter(({ key }) => last === undefined || key > last)
    .sort((a, b) => (a.key < b.key ? -1 : 1));
  const part = keyed.slice(0, limit);
  const next = keyed.length > limit ? Buffer.from(part.at(-1)!.key).toString("base64url") : undefined;
  return { items: part.map(({ row }) => row), ...(next !== undefined && { next }), total: rows.length };
}
