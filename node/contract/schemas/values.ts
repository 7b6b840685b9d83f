/**
 * Schemas of values that many results have. Sizes are in bytes, times are RFC 3339 in UTC, and the name of a duration
 * ends in its unit. If the answering host does not know a value, the field is absent; it is never filled with a zero.
 */

import { z } from "zod";

export const Count = z.int().min(0);
export const Bytes = z.int().min(0);
export const Seconds = z.number().min(0);
export const Milliseconds = z.number().min(0);
export const Time = z.iso.datetime();
export const GenerationNumber = z.int().min(0).describe("counts how often the VM has changed hosts, from 1");

/**
 * Fields that say which host reported a row, and how long ago. Add them to each row about something that another host
 * may know better.
 */
export const Seen = {
  seenBy: z.string().describe("the host that reported this row"),
  ageSeconds: Seconds.describe("how old the report is"),
};
