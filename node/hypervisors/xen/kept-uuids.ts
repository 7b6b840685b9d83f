/**
 * A VM's UUID in Xen is its id, unless its settings have a `uuid`. Such a UUID cannot become the id: ids that end alike
 * count as one lineage, and the UUIDs that one machine has made often do. Nor does it identify the VM, because a copied
 * file for xl has it too. So a domain with that UUID is the VM's only if it has the VM's disks.
 */

import { readdirSync, readFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { DomainFolder } from "../domain-folder.ts";
import { processFailed } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseXenConfig } from "./config.ts";
import { parseRunningConfig } from "./running-config.ts";
import { Xl } from "./xl.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";
import type { XenDomain } from "./xl-list.ts";

/** The file with the UUID under which Xen may have the VM. The fencing process reads it too. */
export function keptUuidFile(runDir: string, id: string): string {
  return join(runDir, id, "xen-uuid");
}

/** Lists each domain of ours with its VM's id as the `uuid`. */
export class XlWithIds extends Xl {
  readonly #runDir: string;
  /** The targets of each examined domain's disks, by domid and UUID. */
  readonly #targets = new Map<string, string[]>();
  #kept: Map<string, string> | undefined;

  constructor(command: string, runDir: string) {
    super(command);
    this.#runDir = runDir;
  }

  override async list(): Promise<readonly XenDomain[]> {
    const domains = await super.list();
    const present = new Set(domains.map(keyOf));
    for (const key of this.#targets.keys()) if (!present.has(key)) this.#targets.delete(key);
    return Promise.all(
      domains.map(async (domain) => ({
        ...domain,
        uuid: (await this.#idOf(domain, domains)) ?? domain.uuid,
      })),
    );
  }

  /** Throws HYPERVISOR_PROCESS_FAILED if Xen has a domain with the UUID in the VM's settings. */
  async refuseTwin({ name, config }: DomainSpec): Promise<void> {
    const { uuid } = parseXenConfig(config);
    const twin = uuid && (await super.list()).find((each) => each.uuid === uuid && !each.isDying);
    if (!twin) return;
    const remedy = toType`sojourn set ${name} --config '{"uuid":null}'`;
    throw processFailed(
      `Xen runs ${twin.name} with the same UUID ${uuid}; if that is another VM, ${remedy} gives this one its own while it is off`,
    );
  }

  /**
   * Throws HYPERVISOR_PROCESS_FAILED if Xen has a domain with the VM's name. xl would receive the VM under a temporary
   * name, but could neither rename nor reboot it.
   */
  async refuseNamesake({ name }: DomainSpec): Promise<void> {
    if (!(await super.list()).some((each) => each.name === name && !each.isDying)) return;
    const remedy = toType`sojourn set ${name} --name NAME`;
    throw processFailed(`the destination's Xen has another VM called ${name}; ${remedy} renames this one`);
  }

  /** Call this before xl creates or receives the VM. */
  async expect({ id, config }: DomainSpec): Promise<void> {
    const { uuid } = parseXenConfig(config);
    if (uuid === undefined || this.#uuids.get(id) === uuid) return;
    await replaceFile(keptUuidFile(this.#runDir, id), uuid);
    this.#uuids.set(id, uuid);
  }

  /** Call this when Xen no longer has the VM. */
  async forget(id: string): Promise<void> {
    if (this.#uuids.delete(id)) await rm(keptUuidFile(this.#runDir, id), { force: true });
  }

  /** The kept UUIDs, by VM. */
  get #uuids(): Map<string, string> {
    this.#kept ??= new Map(
      unlessMissing(() => readdirSync(this.#runDir)).flatMap((id) =>
        unlessMissing(() => [[id, readFileSync(keptUuidFile(this.#runDir, id), "utf8")] as const]),
      ),
    );
    return this.#kept;
  }

  async #idOf(domain: XenDomain, all: readonly XenDomain[]): Promise<string | undefined> {
    const ids = [...this.#uuids].filter(([, uuid]) => uuid === domain.uuid).map(([id]) => id);
    if (ids.length === 0) return undefined;
    const targets = await this.#targetsOf(domain);
    // The VM's id is part of the target of each of its disks: see `placeOf`.
    if (targets.length > 0) return ids.find((id) => targets.some((target) => target.includes(id)));
    // xl does not tell the disks of a domain that it is creating or removing. The latter also loses its name.
    if (domain.isDying)
      return all.some(({ uuid, isDying }) => uuid === domain.uuid && !isDying) ? undefined : ids[0];
    for (const id of ids) {
      const name = (await new DomainFolder({ runDir: this.#runDir, id }).domain())?.spec.name;
      if (domain.name === name || domain.name === `${name}${INCOMING_SUFFIX}`) return id;
    }
    return undefined;
  }

  async #targetsOf(domain: XenDomain): Promise<string[]> {
    const known = this.#targets.get(keyOf(domain));
    if (known !== undefined || domain.isDying || domain.name.endsWith(INCOMING_SUFFIX)) return known ?? [];
    const config = await this.configOf(domain.domid)
      .then(parseRunningConfig)
      .catch(() => undefined);
    const targets = (config?.disks ?? [])
      .filter(({ is_cdrom }) => !is_cdrom)
      .map(({ pdev_path }) => pdev_path);
    if (targets.length > 0) this.#targets.set(keyOf(domain), targets);
    return targets;
  }
}

function keyOf({ domid, uuid }: XenDomain): string {
  return `${domid} ${uuid}`;
}

/** Other errors are thrown: a running VM must not count as off. */
function unlessMissing<T>(read: () => T[]): T[] {
  try {
    return read();
  } catch (error) {
    if (errnoOf(error) === "ENOENT" || errnoOf(error) === "ENOTDIR") return [];
    throw error;
  }
}
