/** The routes with which a browser signs in, using the code from `sojourn ui`, and signs out. */

import { z } from "zod";
import type { DispatcherDeps } from "../dispatch.ts";
import { HttpError } from "./problem.ts";
import { type Route, route } from "./route.ts";
import type { Visitor } from "./sessions.ts";
import type { Visitors } from "./visitors.ts";

const Session = z.strictObject({
  token: z.string().describe("send it as Authorization: Bearer TOKEN"),
  role: z.enum(["view", "operate", "maintain"]),
  expiresAt: z.iso.datetime(),
});

export type SessionDeps = { visitors: Visitors; audit: DispatcherDeps["audit"] };

export function sessionRoutes({ visitors, audit }: SessionDeps): Route[] {
  const record = (change: string, from: string, { caller, role }: Visitor, session?: string): void => {
    const parameters = { role, ...(session !== undefined && { session }) };
    audit.begin({ at: new Date().toISOString(), caller, from, change, parameters })({ result: "done" });
  };
  return [
    route({
      verb: "post",
      path: "/sessions",
      role: "none",
      answers: { 201: Session },
      summary: "Exchange the code of `sojourn ui` for a token",
      body: z.strictObject({ code: z.string().min(1).max(256) }),
      run: async ({ body: { code }, from }) => {
        // Check the code before the rate limit, so that other clients' wrong codes cannot block a valid one.
        const session = visitors.enter(code, from);
        if (session === undefined) {
          if (visitors.isFlooded)
            throw new HttpError("HTTP_TOKENS_WRONG", "too many wrong tokens; wait a second");
          const remedy = "`sojourn ui` makes a new link";
          throw new HttpError("HTTP_TOKEN", "the code was used already, or is older than 5 minutes", remedy);
        }
        const { id, token, visitor, expiresAtMs } = session;
        record("sign-in", from, visitor, id);
        await visitors.idle();
        return {
          status: 201,
          body: { token, role: visitor.role, expiresAt: new Date(expiresAtMs).toISOString() },
        };
      },
    }),
    route({
      verb: "delete",
      path: "/sessions/current",
      role: "view",
      answers: { 204: undefined },
      summary: "Sign out",
      run: async ({ token, from }) => {
        const session = visitors.leave(token);
        if (session !== undefined) record("sign-out", from, session.visitor, session.id);
        await visitors.idle();
        return { status: 204 };
      },
    }),
  ];
}
