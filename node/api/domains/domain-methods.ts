/** The control API's methods that act on a VM on its present host, such as `create`, `start` and `stop`. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Api, ApiHandlers, DomainRow, DomainRowState, ReplicaRow } from "../../contract/api.ts";
import { guestSizesOf } from "../../control/placement/guest-sizes.ts";
import { NodeError, usage } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { toldOff, toldOn } from "../failover/failover-commands.ts";
import { withToldRestarts } from "../failover/told-restarts.ts";
import { domainHere } from "../names.ts";
import { protectNew } from "../replication/replication-methods.ts";
import { setCommonCpu } from "./common-cpu.ts";
import { showDomain } from "./domain-detail.ts";
import { reportsOf } from "./domain-reports.ts";
import { domainRows, withRevocation } from "./domain-rows.ts";
import { leftOver, removeLeftOver } from "./left-over.ts";
import { settingsOfNew } from "./machines-elsewhere.ts";
import { purge, release } from "./purge.ts";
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
      const warnings: string[] = [];
      const config = await settingsOfNew(deps, params, (text) => warnings.push(text));
      const { record, notes: told } = await deps.data().domains.create({ ...params, config });
      const isOff = record.state === "stopped";
      const off = isOff ? [`it stays off: ${toType`sojourn start ${record.name}`} boots it`] : [];
      const notes = [...warnings, ...told, ...off, ...(await protectNew(deps, record))];
      return { ...done(record, isOff ? "shutoff" : "running"), ...(notes.length > 0 && { notes }) };
    },
    start: async ({ domain, generation }) => {
      const id = await domainHere(deps, domain, generation);
      const unheard = await deps.recovery.mayRun(id);
      refuseRunningRelative(deps, id);
      const doubted = await doubtNotes(deps, id);
      await deps.failover.beforeStart(id);
      // Look the VM up again: it may have moved to another host meanwhile.
      const started = done(
        await deps.data().domains.start(await domainHere(deps, domain, generation)),
        "running",
      );
      const notes = [...doubted, ...(await toldOn(deps, { id, name: started.name }))];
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

/** Throws DOMAIN_REPLACED if this VM also runs under another id, e.g. after two restores during a partition. */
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

/**
 * Implements `set`: checks the new name and kernel, then has the data process change the VM. Throws DOMAIN_UNKNOWN,
 * DOMAIN_ELSEWHERE, DOMAIN_EXISTS, KERNELS_UNGUARDED, and the errors of `DomainSide.change`.
 */
async function changeDomain(
  deps: ApiDeps,
  { domain: query, commonCpu, ...request }: Api["set"]["params"],
): Promise<Api["set"]["result"]> {
  const domain = await domainHere(deps, query);
  const record = await deps.metadata.domains.get(domain);
  if (commonCpu !== undefined) {
    if (Object.keys(request).length > 0) throw usage("--cpu-common takes no other change: run `set` twice");
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
    return setCommonCpu(deps, record, commonCpu.hosts);
  }
  if (request.name !== undefined && request.name !== record?.name)
    await refuseNamesake(deps, domain, request.name);
  if (record !== undefined && request.config !== undefined)
    await deps.checkKernels({ hypervisor: record.hypervisor, config: request.config });
  const { record: changed, notes } = await deps.data().domains.change({ domain, ...request });
  return { domain, name: changed.name, notes };
}

/** Throws DOMAIN_EXISTS if another VM has this name, in the cluster or as an old copy on this host. */
async function refuseNamesake(
  { metadata, placements }: Pick<ApiDeps, "metadata" | "placements">,
  domain: string,
  name: string,
): Promise<void> {
  const here = (await metadata.domains.named(name)).filter(({ state }) => state !== "gone");
  const others = placements.named(name).map(({ claim }) => ({ id: claim.domain }));
  const namesake = [...here, ...others].find((other) => other.id !== domain);
  if (namesake !== undefined) throw new NodeError("DOMAIN_EXISTS", { name, domain: namesake.id });
}

/** Adds the size that the guest sees to the qcow2 disks of this host's VMs. Other hosts publish only that size. */
async function withGuestSizes(
  { metadata, self }: Pick<ApiDeps, "metadata" | "self">,
  rows: readonly DomainRow[],
): Promise<DomainRow[]> {
  const own = new Map(
    (await metadata.domains.list()).flatMap((each) => (each.owner === self ? [[each.id, each]] : [])),
  );
  const sized = async (row: DomainRow): Promise<DomainRow> => {
    const record = own.get(row.id);
    const sizes = record && (await guestSizesOf(metadata, record));
    if (!sizes?.size) return row;
    const vbds = row.vbds.map((vbd) =>
      sizes.has(vbd.name) ? { ...vbd, guestBytes: sizes.get(vbd.name)! } : vbd,
    );
    return { ...row, vbds };
  };
  const all: DomainRow[] = [];
  for (const row of rows) all.push(own.has(row.id) ? await sized(row) : row);
  return all;
}

/** Lists the replicas of VMs (older copies on other hosts), and how many writes each one lacks. */
async function replicaRows(deps: ApiDeps, query: string | undefined): Promise<ReplicaRow[]> {
  const { metadata, hostName } = deps;
  const one = query === undefined ? undefined : await metadata.domains.find(query);
  if (query !== undefined && one === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  const records = one === undefined ? await metadata.domains.list() : [one];
  const rows: ReplicaRow[] = [];
  for (const { record, copies } of await reportsOf(deps, records)) {
    for (const { host, summary } of copies) {
      const { dirtyBlocks, ageSeconds = 0 } = summary;
      rows.push({
        domain: record.id,
        name: record.name,
        host,
        hostName: summary.hostName,
        generation: summary.generation,
        ownerGeneration: record.generation,
        ...(dirtyBlocks === undefined ? {} : { dirtyBlocks, dirtyBytes: dirtyBlocks * 4096 }),
        seenBy: hostName,
        ageSeconds,
      });
    }
  }
  return rows;
}
