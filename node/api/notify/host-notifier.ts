/** Connects the notifier to the daemon's other components, and answers its RPC methods. */

import type { NodeConfig } from "../../config/config.ts";
import { hooksFolder } from "../../config/hooks-folder.ts";
import { hostPaths } from "../../config/host-paths.ts";
import type { ApiCall, ApiHandlers } from "../../contract/api.ts";
import type { notifyMethods } from "../../contract/methods/notify.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import { memberRows } from "../cluster/member-rows.ts";
import type { ApiDeps } from "../deps.ts";
import { Notifier } from "./notifier.ts";
import { NotifyHook } from "./notify-hook.ts";
import { mutedRow } from "./problems.ts";

const ANSWER_MS = 3_000;
/** A report must fit into one message. */
const REPORT_BYTES_MAX = 512 << 10;
const OWN_CALL: ApiCall<"status"> = {
  caller: { kind: "user", name: "sojourn" },
  emit: () => undefined,
  signal: new AbortController().signal,
};
const HEARD_OR_FORMER: ReadonlySet<string> = new Set(["alive", "revoked", "left"]);

export function hostNotifier(
  deps: ApiDeps,
  config: NodeConfig,
  { status }: Pick<ApiHandlers, "status">,
): Notifier {
  const { self, hostName, log, membership, reader } = deps;
  const hook = new NotifyHook(log, {
    folder: hooksFolder(config),
    timeoutMs: config.hooks.timeoutMs,
    hostName,
  });
  const notifier = new Notifier(
    {
      self,
      hook,
      log,
      // A step of the host's clock must not hold a message back.
      nowMs: () => performance.timeOrigin + performance.now(),
      wants: async () => (await status({}, OWN_CALL)).wants,
      unheardHosts: async () => {
        const unheard = (await memberRows(deps)).filter(({ state }) => !HEARD_OR_FORMER.has(state));
        return new Set(unheard.map((member) => member.hostName));
      },
      others: () => membership.active().filter((host) => host !== self),
      ask: async (host) =>
        (await reader.read(host, { method: "notices", params: {} }, ANSWER_MS)).filter(isShort),
    },
    hostPaths(config.dataDir).notices,
  );
  deps.eventLog.onEvent(({ kind, isWrong }) => {
    if (kind === "host" || isWrong) notifier.wake();
  });
  return notifier;
}

export function notifyHandlers(deps: ApiDeps): Pick<ApiHandlers, keyof typeof notifyMethods> {
  return {
    notices: () => {
      const muted = deps.placements.views().filter(({ claim }) => deps.singleCopy.has(claim.domain));
      let bytes = 0;
      return [mutedRow(muted.map(({ claim }) => claim.name)), ...deps.notifier().report()].filter((row) => {
        bytes += Buffer.byteLength(JSON.stringify(row));
        return bytes <= REPORT_BYTES_MAX;
      });
    },
    "notify-test": () => deps.notifier().test(),
  };
}
