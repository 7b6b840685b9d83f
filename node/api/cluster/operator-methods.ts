/**
 * The control API's methods for the operator's key, which is stored on no host. If a cluster uses one, only this key
 * can admit and revoke hosts.
 */

import type { Member } from "../../../protocol/members/member-list.ts";
import type { AdmittedRow, ApiHandlers, OperatorReport } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";

export function operatorHandlers(deps: ApiDeps): Pick<ApiHandlers, "operator" | "operate"> {
  const { cluster } = deps;
  return {
    operator: () => operatorReport(deps),
    operate: async ({ key, statements, replace = false }) => {
      const present = cluster.operator()?.key;
      if (present !== undefined && present !== key && !replace) {
        throw new NodeError("OPERATOR_KEY_OTHER", { key: present, given: key });
      }
      const { refused } = await cluster.operate(statements.map(octets), { replace: present !== key });
      if (refused[0] !== undefined) throw new NodeError("USAGE", { reason: refused[0] });
      return operatorReport(deps);
    },
  };
}

async function operatorReport(deps: ApiDeps): Promise<OperatorReport> {
  const { cluster, hostCluster } = deps;
  const { id } = cluster;
  if (id === undefined) throw new NodeError("CLUSTER_NONE", {});
  const key = cluster.operator()?.key;
  if (key === undefined) return { cluster: id, waiting: [], unaware: [] };
  const waiting = cluster.list()!.unconfirmed();
  await hostCluster.compareOperator();
  return {
    cluster: id,
    key,
    waiting: waiting.map((member) => admittedRow(deps, member)),
    unaware: [],
  };
}

export function admittedRow({ cluster, peers }: ApiDeps, { host, name, admittedBy }: Member): AdmittedRow {
  const heardAtMs = cluster.heardAtMs(host);
  const heardAt = heardAtMs === undefined ? {} : { heardAt: new Date(heardAtMs).toISOString() };
  return { host, hostName: name, byName: peers.nameOf(admittedBy), ...heardAt };
}

export function octets(base64: string): Uint8Array {
  return new Uint8Array(Buffer.from(base64, "base64"));
}
