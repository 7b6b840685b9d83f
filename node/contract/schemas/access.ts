/** Schemas for access to the HTTP interface. */

import { z } from "zod";
import { Caller } from "./audit.ts";
import { Time } from "./values.ts";

export const Role = z.enum(["view", "operate", "maintain"]);

export const AccessToken = z.strictObject({
  name: z.string(),
  role: Role,
  createdAt: Time,
  lastUsedAt: Time.describe("to within ten minutes").exactOptional(),
});
export type AccessToken = z.infer<typeof AccessToken>;

export const NewToken = z.strictObject({ name: z.string(), role: Role, token: z.string() });

/** The session of a browser. It has begun when somebody opened a link of `sojourn ui`. */
export const BrowserSession = z.strictObject({
  session: z.string().describe("its id, for `sojourn token end`"),
  caller: Caller.describe("who has made the link"),
  role: Role,
  from: z.string().describe("the browser's address; that of the proxy or tunnel, if there is one"),
  beganAt: Time,
  lastUsedAt: Time,
  expiresAt: Time.describe("at the latest; it also ends after an hour without use"),
});
export type BrowserSession = z.infer<typeof BrowserSession>;

/** A link to this host's page. The first person who opens it is signed in. */
export const PageLink = z.strictObject({
  url: z.string(),
  role: Role,
  expiresAt: Time,
});
export type PageLink = z.infer<typeof PageLink>;
