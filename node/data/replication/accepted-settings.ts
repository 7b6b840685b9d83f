/**
 * Lets the disks of a libvirt VM reach a replica whose host refuses the VM's present settings, for example because it
 * lacks a new network. That host gets the last settings that it has accepted.
 */

import { z } from "zod";
import { withFirstNames } from "../../../protocol/renamed-disks.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { PointRefused } from "./point-talk.ts";

type Deps = { paths: HostPaths; domains: Pick<HostDomains, "hypervisor" | "locks"> };

/** The last VM settings that each host has accepted. */
const Accepted = z.record(z.string(), z.string());

const REFUSALS_OF_SETTINGS = ["DOMAIN_SPEC", "DOMAIN_IMMOVABLE", "NETWORK_NOT_ALLOWED"];

/** Call this when the host has a point with the settings of `domain`. */
export async function noteAccepted(
  { paths, domains }: Deps,
  { id, hypervisor, config }: DomainRecord,
  host: string,
): Promise<void> {
  if (domains.hypervisor(hypervisor).manager === undefined) return;
  await domains.locks.files.run(id, () =>
    fileOf(paths, id).change((accepted) => ({ ...accepted, [host]: config })),
  );
}

/** Returns a function that applies the settings which the host last accepted; undefined if that cannot help. */
export function asLastAccepted(
  { paths, domains }: Deps,
  { domain, host }: { domain: string; host: string },
  error: unknown,
): ((record: DomainRecord) => DomainRecord) | undefined {
  if (!(error instanceof PointRefused) || !REFUSALS_OF_SETTINGS.includes(error.code)) return undefined;
  const earlier = fileOf(paths, domain).read()[host];
  if (earlier === undefined) return undefined;
  return (record) => {
    const manager = domains.hypervisor(record.hypervisor).manager!;
    const accepted = manager.machines.withPresentDisks(earlier, record.config);
    const config = withFirstNames({ ...record, config: accepted }, record);
    return { ...record, config, memoryBytes: manager.memoryBytesOf(config) ?? record.memoryBytes };
  };
}

/** A missing or damaged file counts as empty: the next accepted point writes it anew. */
function fileOf(paths: HostPaths, domain: string): JsonFile<z.infer<typeof Accepted>> {
  return new JsonFile(paths.acceptedSettings(domain), {
    schema: Accepted,
    empty: {},
    onDamage: () => undefined,
  });
}
