/**
 * Caps the vCPUs of a libvirt VM, as `virsh schedinfo --live` does. libvirt then shows the cap in the running machine's
 * XML; `withoutCap` keeps it out of the XML that is stored and sent to other hosts.
 */

import { setTimeout as pause } from "node:timers/promises";
import { z } from "zod";
import { DEFAULT_PERIOD_US, quotaFor } from "../cpu-quota.ts";
import { WatchedCap } from "../watched-cap.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, unlessRefused } from "./libvirt-error.ts";
import { elementsAt, parseXml, replaced, textAt } from "./xml.ts";

/** `period` and `quota`: the VM's own settings in `<cputune>`, if it has any. */
const LibvirtCapNote = z.object({
  uuid: z.string(),
  vcpus: z.int().positive(),
  period: z.number().optional(),
  quota: z.number().optional(),
});
export type LibvirtCapNote = z.infer<typeof LibvirtCapNote>;

type Deps = { libvirt: Libvirt; runDir: string; socketFolder: string; uuidOf(id: string): Promise<string> };

/** libvirt counts CPU time in steps of 10 ms. */
const MEASURE_MS = 500;
const NO_QUOTA = -1;
/** libvirt 8 fails to set a negative quota under cgroups v2. Its largest quota means "no limit", too. */
const QUOTA_MAX = 2 ** 44 - 1;
const UNDO = `for socket in virtqemud-sock libvirt-sock; do
  for quota in $3; do
    virsh -c "qemu+unix:///system?socket=$1/$socket" schedinfo --live "$2" "vcpu_quota=$quota" "vcpu_period=$4" && break 2
  done
done`;

export function libvirtCpuCap({ libvirt, runDir, socketFolder, uuidOf }: Deps): WatchedCap<LibvirtCapNote> {
  return new WatchedCap<LibvirtCapNote>(
    {
      note: LibvirtCapNote,
      // libvirt gives each vCPU the same quota, so assume that every vCPU is as busy as the busiest.
      usedCores: async (id) => {
        const uuid = await uuidOf(id);
        const [before, sinceMs] = [await libvirt.vcpuTimesMs(uuid), performance.now()];
        await pause(MEASURE_MS);
        const usedMs = (await libvirt.vcpuTimesMs(uuid)).map((ms, index) => ms - (before[index] ?? ms));
        return (Math.max(0, ...usedMs) * usedMs.length) / (performance.now() - sinceMs);
      },
      prepare: async (id) => {
        const uuid = await uuidOf(id);
        const machine = parseXml(await libvirt.xml(uuid));
        const own = (name: string): number | undefined =>
          Number(textAt(machine, "cputune", name)) || undefined;
        const { length: vcpus } = await libvirt.vcpuTimesMs(uuid);
        return { uuid, vcpus, period: own("period"), quota: own("quota") };
      },
      apply: async ({ uuid, vcpus }, wish) => {
        const quota = quotaFor({ ...wish, cores: wish.cores / vcpus });
        await libvirt.setVcpuQuota(uuid, quota);
        return (vcpus * quota.quotaUs) / quota.periodUs;
      },
      undo: async ({ uuid, quota: quotaUs = NO_QUOTA, period: periodUs = DEFAULT_PERIOD_US }) => {
        const lifting = libvirt.setVcpuQuota(uuid, { quotaUs, periodUs }).catch((error: unknown) => {
          if (quotaUs >= 0 || !isRefusal(error)) throw error;
          return libvirt.setVcpuQuota(uuid, { quotaUs: QUOTA_MAX, periodUs });
        });
        // Ignore the errors that mean there is no cap: the guest has ended, or libvirt has no cgroups.
        await unlessRefused(lifting, "noDomain", "operationInvalid");
      },
      undoScript: ({ uuid, quota = NO_QUOTA, period = DEFAULT_PERIOD_US }) => ({
        script: UNDO,
        values: [socketFolder, uuid, quota < 0 ? `${quota} ${QUOTA_MAX}` : `${quota}`, `${period}`],
      }),
    },
    runDir,
  );
}

/**
 * Removes our CPU cap from a running VM's XML. `note` describes the active cap, if any. A lifted cap leaves default
 * values in the XML, and a host without the cgroup controller `cpu` would refuse them. So they are removed too, unless
 * the VM's `definition` has them.
 */
export function withoutCap(
  xml: string,
  { definition, note }: { definition: string; note: LibvirtCapNote | undefined },
): string {
  const [tune] = elementsAt(parseXml(xml), "cputune");
  if (tune === undefined) return xml;
  const defined = parseXml(definition);
  const changes = (["period", "quota"] as const).flatMap((name) =>
    elementsAt(tune, name).flatMap((element) => {
      const value = note === undefined ? Number(element.text) : note[name];
      const isDefault =
        value === undefined ||
        (name === "quota" ? value < 0 || value === QUOTA_MAX : value === DEFAULT_PERIOD_US);
      if (value === undefined || (isDefault && textAt(defined, "cputune", name) === ""))
        return [{ element, by: "" }];
      return note === undefined ? [] : [{ element, by: `<${name}>${value}</${name}>` }];
    }),
  );
  const isEmptied =
    changes.length > 0 && changes.filter(({ by }) => by === "").length === tune.children.length;
  return replaced(xml, isEmptied ? [{ element: tune, by: "" }] : changes);
}
