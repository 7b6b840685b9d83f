/** Schemas of copies that are kept fresh while their domain runs. */

import { z } from "zod";
import { Bytes, Seconds, Time } from "./values.ts";

export const Protection = z.strictObject({
  host: z.string().describe("the host with the copy"),
  hostName: z.string(),
  everySeconds: Seconds.describe(
    "how often it gets a point; only the domain's own host knows this",
  ).exactOptional(),
  point: z
    .strictObject({
      name: z.string().describe("such as 7.412: the domain's generation, and the number of the point"),
      at: Time.describe("when it was taken: a start from this copy loses all later writes"),
      ageSeconds: Seconds,
    })
    .describe("the last point that is whole there; absent until the first one is")
    .exactOptional(),
  leftBytes: Bytes.describe("how much the copy lacks of the point that is being sent").exactOptional(),
  late: z
    .string()
    .describe("why there is no newer point; absent if there is one when it is due")
    .exactOptional(),
});
export type Protection = z.infer<typeof Protection>;

export const Protected = z.strictObject({
  domain: z.string(),
  name: z.string(),
  protection: z.array(Protection).readonly(),
});
export type Protected = z.infer<typeof Protected>;
