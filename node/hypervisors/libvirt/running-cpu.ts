/** A running libvirt guest needs its processor features, and the frequency of its TSC, on the next host too. */

import type { HostDifference } from "../../ipc/data-side.ts";
import type { LibvirtDomain } from "./domain-xml.ts";
import type { Libvirt, Version } from "./libvirt.ts";
import { changedAt, elementsAt, parseXml, replaced, treeOf, writeXml } from "./xml.ts";

/** KVM and libvirt accept a TSC frequency that differs from the host's by this share, even without scaling. */
const TSC_TOLERANCE = 250e-6;

/**
 * Returns the migratable XML with the processor that the guest has really got. libvirt prints the one that was asked for,
 * and sends the real one beside the XML. That has `check='full'`, so the next libvirt refuses to take a feature away.
 */
export async function runningXml(
  libvirt: Libvirt,
  uuid: string,
  { withSecrets = false } = {},
): Promise<string> {
  const xml = await libvirt.xml(uuid, { isMigratable: true, withSecrets });
  const live = await libvirt.xml(uuid);
  const [real] = elementsAt(parseXml(live), "cpu");
  if (real?.attributes.check !== "full") return xml;
  const by = live.slice(real.start, real.end);
  const [element] = elementsAt(parseXml(xml), "cpu");
  return element === undefined
    ? xml.replace(/<\/domain>\s*$/, (end) => by + end)
    : replaced(xml, [{ element, by }]);
}

/**
 * A guest with several cores or threads in a socket always sees the feature `ht`, but QEMU reports it only from version 10 on.
 * Returns the running machine as this host's QEMU would report it. Otherwise libvirt finds the feature extra, or missing.
 */
export async function withReportedHt(xml: string, qemuVersion: () => Promise<Version>): Promise<string> {
  const domain = parseXml(xml);
  const [cpu] = elementsAt(domain, "cpu");
  const { dies, cores, threads } = elementsAt(domain, "cpu", "topology")[0]?.attributes ?? {};
  const isX86 = /^(?:x86_64|i686)$/.test(elementsAt(domain, "os", "type")[0]?.attributes.arch ?? "");
  if (
    cpu?.attributes.check !== "full" ||
    !isX86 ||
    ![dies, cores, threads].some((count) => Number(count) > 1)
  )
    return xml;
  const others = cpu.children.filter(
    ({ name, attributes }) => name !== "feature" || attributes.name !== "ht",
  );
  const ht = (await qemuVersion()).major < 10 ? [] : [treeOf("feature", { policy: "require", name: "ht" })];
  return writeXml(changedAt(domain, ["cpu"], () => treeOf("cpu", cpu.attributes, [...others, ...ht])));
}

/** Reports a fixed TSC frequency that this host can neither match nor scale to. libvirt would not start the VM. */
export async function tscDifferences(
  libvirt: Libvirt,
  { element, type }: LibvirtDomain,
): Promise<HostDifference[]> {
  const timer = elementsAt(element, "clock", "timer").find(({ attributes }) => attributes.name === "tsc");
  const wantedHz = Number(timer?.attributes.frequency ?? 0);
  if (type !== "kvm" || !(wantedHz > 0)) return [];
  const counters = elementsAt(parseXml(await libvirt.capabilities()), "host", "cpu", "counter");
  const { frequency, scaling } =
    counters.find(({ attributes }) => attributes.name === "tsc")?.attributes ?? {};
  const hostHz = Number(frequency);
  if (scaling !== "no" || !(Math.abs(wantedHz - hostHz) > hostHz * TSC_TOLERANCE)) return [];
  const text = `its TSC runs at ${hostHz} Hz, and cannot be scaled to the VM's ${wantedHz} Hz; change <timer name='tsc'> with \`virsh edit\`, and restart the guest`;
  return [{ text, isFatal: true }];
}
