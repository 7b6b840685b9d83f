/** The control API's methods that act on a VM on its present host, such as `create`, `start` and `stop`. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Api, ApiHandlers, DomainRowState } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { toldOff, toldOn } from "../failover/failover-commands.ts";
import { withToldRestarts } from "../failover/told-restarts.ts";
import { domainHere } from "../names.ts";
import { protectNew } from "../replication/replication-methods.ts";
import { changeDomain } from "./change-domain.ts";
import { showDomain } from "./domain-detail.ts";
import { domainRows, withRevocation } from "./domain-rows.ts";
import { withGuestSizes } from "./guest-size-rows.ts";
import { leftOver, removeLeftOver } from "./left-over.ts";
import { settingsOfNew } from "./machines-elsewhere.ts";
import { purge, release } from "./purge.ts";
import { replacedDisks } from "./replaced-disks.ts";
import { replicaRows } from "./replica-rows.ts";
import { vbdMap } from "./vbd-map.ts";

type Methods =
  | "create"
  | "start"
  | "stop"
  | "destroy"
  | "resize"
  | "set"
  | "purge"
  | "release"
  | "left-over"
  | "remove-left-over"
  | "list"
  | "show"
  | "replicas"
  | "verify"
  | "map";

export function domainHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  return {
    create: async (params) => {
      await deps.checkKernels(params);
      const doubts: string[] = [];
      const config = await settingsOfNew(deps, params, (text) => doubts.push(text));
      const { record, notes: told } = await deps.data().domains.create({ ...params, config });
      const isOff = record.state === "stopped";
      const off = isOff ? [`it stays off: ${toType`sojourn start ${record.name}`} boots it`] : [];
      const notes = [...doubts, ...told, ...off, ...(await protectNew(deps, record))];
      return { ...done(record, isOff ? "shutoff" : "running"), ...(notes.length > 0 && { notes }) };
    },
    start: async ({ domain, generation }) => {
      const id = await domainHere(deps, domain, generation);
      const unheard = await deps.recovery.mayRun(id);
      refuseRunningRelative(deps, id);
      const replaced = await replacedDisks(deps, id);
      await deps.failover.beforeStart(id);
      // Look the VM up again: it may have moved to another host meanwhile.
      const started = done(
        await deps.data().domains.start(await domainHere(deps, domain, generation)),
        "running",
      );
      const notes = [...replaced, ...(await toldOn(deps, { id, name: started.name }))];
      return { ...started, ...(unheard.length > 0 && { unheard }), ...(notes.length > 0 && { notes }) };
    },
    stop: async ({ domain, drain = false, generation }) =>
      ended(
        deps,
        await deps.data().domains.halt(await domainHere(deps, domain, generation), { isDrain: drain }),
      ),
    destroy: async ({ domain, generation }) =>
      ended(deps, await deps.data().domains.destroy(await domainHere(deps, domain, generation))),
    resize: (params) => resize(deps, params),
    set: (params) => changeDomain(deps, params),
    purge: (params) => purge(deps, params),
    release: async ({ domain }) => release(deps, await domainHere(deps, domain)),
    "left-over": ({ domain }) => leftOver(deps, domain),
    "remove-left-over": ({ domain }) => removeLeftOver(deps, domain),
    list: async () => {
      const rows = await withToldRestarts(deps, await domainRows(deps));
      return (await withGuestSizes(deps, rows)).map((row) => withRevocation(deps, row));
    },
    show: ({ domain }) => showDomain(deps, domain),
    replicas: ({ domain }) => replicaRows(deps, domain),
    verify: async ({ domain }) => deps.data().domains.verify(await domainHere(deps, domain)),
    map: (params) => vbdMap(deps, params),
  };
}

/** Throws DOMAIN_REPLACED if the same machine runs under another id, as after restores on two hosts that were apart. */
function refuseRunningRelative({ placements }: ApiDeps, domain: string): void {
  const other = placements.relativesOf(domain).find(({ state }) => state === "running");
  if (other === undefined) return;
  throw new NodeError("DOMAIN_REPLACED", {
    name: other.name,
    domain,
    successor: other.domain,
    host: other.hostName,
  });
}

function done({ id, name }: DomainRecord, state: DomainRowState): Api["start"]["result"] {
  return { domain: id, name, state };
}

async function ended(deps: ApiDeps, record: DomainRecord): Promise<Api["stop"]["result"]> {
  return { ...done(record, "shutoff"), ...(await toldOff(deps, record.id)) };
}

async function resize(
  deps: ApiDeps,
  { domain: query, ...request }: Api["resize"]["params"],
): Promise<Api["resize"]["result"]> {
  const domain = await domainHere(deps, query);
  const { name: vbd, sizeBytes } = await deps.data().domains.resize(domain, request);
  const record = await deps.metadata.domains.get(domain);
  return { domain, name: record?.name ?? query, vbd, sizeBytes };
}
