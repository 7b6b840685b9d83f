/**
 * `export` and `import`. The caller has the file open, so it gets a socket on which it exchanges the data with the data
 * process.
 */

import type { ApiHandlers } from "../../contract/api.ts";
import { domainHere } from "../names.ts";
import type { ApiParts } from "../parts.ts";

export function courierHandlers(parts: ApiParts): Pick<ApiHandlers, "export" | "import"> {
  return {
    export: async ({ domain: query, quiesce = false }, { emit }) => {
      const domain = await domainHere(parts, query);
      const { courier } = parts.data();
      const socket = await courier.listen();
      emit({ socket });
      return courier.export(socket, { domain, cluster: parts.cluster.id, quiesce });
    },
    import: async ({ file }, { emit }) => {
      const { courier } = parts.data();
      const socket = await courier.listen();
      emit({ socket });
      return courier.import(socket, { file, cluster: parts.cluster.id });
    },
  };
}
