/**
 * The RPC methods `export` and `import`, for offline seeding. The caller has the file open, so it gets a socket on
 * which it exchanges the data with the data process.
 */

import type { ApiHandlers } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { domainHere } from "../names.ts";

export function exportHandlers(deps: ApiDeps): Pick<ApiHandlers, "export" | "import"> {
  return {
    export: async ({ domain: query, quiesce = false }, { emit }) => {
      const domain = await domainHere(deps, query);
      await deps.recovery.refuseOutdatedDisks(domain);
      const { seeding } = deps.data();
      const socket = await seeding.listen();
      emit({ socket });
      const exported = await seeding.export(socket, { domain, cluster: deps.cluster.id, quiesce });
      const warning = [exported.warning ?? [], await doubtNotes(deps, domain)].flat().join("; ");
      return { ...exported, ...(warning !== "" && { warning }) };
    },
    import: async ({ file }, { emit }) => {
      const { seeding } = deps.data();
      const socket = await seeding.listen();
      emit({ socket });
      return seeding.import(socket, { file, cluster: deps.cluster.id });
    },
  };
}
