/**
 * The control API's methods that act on a domain on its present host, such as `create`, `start` and `stop`.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Api, ApiHandlers, DomainRowState } from "../../contract/api.ts";
import { toldOff } from "../failover/guarded-commands.ts";
import { domainHere } from "../names.ts";
import type { ApiParts } from "../parts.ts";
import { protectNew } from "../replication/protection-methods.ts";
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

export function domainHandlers(parts: ApiParts): Pick<ApiHandlers, Methods> {
  return {
    create: async (params) => {
      await parts.checkKernels(params);
      const doubts: string[] = [];
      const config = await settingsOfNew(parts, params, (text) => doubts.push(text));
      const { record, notes: told } = await parts.data().domains.create({ ...params, config });
      const isOff = record.state === "stopped";
      const off = isOff ? [`it stays off: ${toType`sojourn start ${record.name}`} boots it`] : [];
      const notes = [...doubts, ...told, ...off, ...(await protectNew(parts, record))];
      return { ...done(record, isOff ? "shutoff" : "running"), ...(notes.length > 0 && { notes }) };
    },
    start: async ({ domain, generation }) => {
      const id = await domainHere(parts, domain, generation);
      const unheard = await parts.recovery.mayRun(id);
      const notes = await replacedDisks(parts, id);
      await parts.guards.beforeStart(id);
      // Look the domain up again: it may have moved to another host meanwhile.
      const started = done(
        await parts.data().domains.start(await domainHere(parts, domain, generation)),
        "running",
      );
      await parts.guards.told(id);
      return { ...started, ...(unheard.length > 0 && { unheard }), ...(notes.length > 0 && { notes }) };
    },
    stop: async ({ domain, drain = false, generation }) =>
      ended(
        parts,
        await parts.data().domains.halt(await domainHere(parts, domain, generation), { isDrain: drain }),
      ),
    destroy: async ({ domain, generation }) =>
      ended(parts, await parts.data().domains.destroy(await domainHere(parts, domain, generation))),
    resize: (params) => resize(parts, params),
    set: (params) => changeDomain(parts, params),
    purge: (params) => purge(parts, params),
    release: async ({ domain }) => release(parts, await domainHere(parts, domain)),
    "left-over": ({ domain }) => leftOver(parts, domain),
    "remove-left-over": ({ domain }) => removeLeftOver(parts, domain),
    list: async () =>
      (await withGuestSizes(parts, await domainRows(parts))).map((row) => withRevocation(parts, row)),
    show: ({ domain }) => showDomain(parts, domain),
    replicas: ({ domain }) => replicaRows(parts, domain),
    verify: async ({ domain }) => parts.data().domains.verify(await domainHere(parts, domain)),
    map: (params) => vbdMap(parts, params),
  };
}

function done({ id, name }: DomainRecord, state: DomainRowState): Api["start"]["result"] {
  return { domain: id, name, state };
}

async function ended(parts: ApiParts, record: DomainRecord): Promise<Api["stop"]["result"]> {
  return { ...done(record, "shutoff"), ...(await toldOff(parts, record.id)) };
}

async function resize(
  parts: ApiParts,
  { domain: query, ...wish }: Api["resize"]["params"],
): Promise<Api["resize"]["result"]> {
  const domain = await domainHere(parts, query);
  const { name: vbd, sizeBytes } = await parts.data().domains.resize(domain, wish);
  const record = await parts.metadata.domains.get(domain);
  return { domain, name: record?.name ?? query, vbd, sizeBytes };
}
