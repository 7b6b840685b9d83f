/**
 * The control API's methods that manage access to the HTTP interface. They can be called on the unix socket only,
 * never by HTTP.
 */

import type { ApiHandlers } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";

type Methods = "page-link" | "token-create" | "token-list" | "token-remove" | "session-list" | "session-end";

export function accessHandlers({ visitors, httpUrl, httpTaken }: ApiDeps): Pick<ApiHandlers, Methods> {
  return {
    "page-link": ({ role = "operate" }, { caller }) => {
      const url = httpUrl();
      if (url === undefined) {
        const address = httpTaken();
        throw address === undefined
          ? new NodeError("HTTP_OFF", {})
          : new NodeError("HTTP_PORT_TAKEN", { address });
      }
      const { code, expiresAtMs } = visitors.code({ caller, role });
      // The sign-in code comes after the #, because a browser never sends that part of a link. So the code appears in
      // no server's or proxy's log.
      return { url: `${url}#code=${code}`, role, expiresAt: new Date(expiresAtMs).toISOString() };
    },
    "token-create": async ({ name, role = "view" }) => {
      return { name, role, token: await visitors.createToken(name, role) };
    },
    "token-list": () => visitors.tokens(),
    "token-remove": async ({ name }) => {
      await visitors.removeToken(name);
      return { name };
    },
    "session-list": () => visitors.sessions(),
    "session-end": async ({ session }) => {
      const ended = visitors.endSessions(session);
      await visitors.idle();
      if (ended > 0 || session === "all") return { ended };
      const reason = `no browser is signed in with the session ${session}: \`sojourn token sessions\` lists them`;
      throw new NodeError("USAGE", { reason });
    },
  };
}
