/** `set --cpu-common` for libvirt: puts the hosts' baseline, as `virsh hypervisor-cpu-baseline` computes it, into a VM's definition. */

import { z } from "zod";
import { quietly } from "../../../protocol/errors.ts";
import { usage } from "../../errors/errors.ts";
import type { CommonCpu } from "../hypervisor.ts";
import { parseLibvirtConfig } from "./config.ts";
import { checkedCpu } from "./domain-xml.ts";
import { hostsCpu } from "./host-check.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, type LibvirtError, unlessRefused } from "./libvirt-error.ts";
import { elementsAt, parseXml, replaced, textAt, treeOf, writeXml, type XmlTree } from "./xml.ts";

/** A host's `<cpu>` element for each type of VM that it can run. */
const Offer = z.record(z.string(), z.string());
const REMEDY = "choose hosts with --cpu-hosts";

export function libvirtCommonCpu(libvirt: Libvirt): CommonCpu {
  return {
    offer: async () =>
      JSON.stringify({
        kvm: await unlessRefused(hostsCpu(libvirt, { type: "kvm" })),
        qemu: await unlessRefused(hostsCpu(libvirt, { type: "qemu" })),
      }),
    choose: async (config, offers) => {
      const xml = await libvirt.definitionAsItIs(parseLibvirtConfig(config).uuid);
      const { type = "" } = parseXml(xml).attributes;
      const cpus = offers.map(({ hostName, offer }) => {
        const cpu = quietly(() => Offer.parse(JSON.parse(offer))[type]);
        if (cpu === undefined) throw usage(`${hostName} cannot run VMs of the type ${type}: ${REMEDY}`);
        return checkedCpu(cpu);
      });
      const baseline = await libvirt.baselineCpu(cpus, { type }).then(parseXml, (error: LibvirtError) => {
        throw isRefusal(error)
          ? usage(`libvirt finds no common processor (${error.text}): ${REMEDY}`)
          : error;
      });
      await libvirt.define(withCpu(xml, baseline));
      return { notes: [`its CPU model is based on ${textAt(baseline, "model")} from its next start on`] };
    },
  };
}

/** Keeps the VM's topology, its NUMA nodes, and the features that it has turned off. */
export function withCpu(xml: string, baseline: XmlTree): string {
  const [before] = elementsAt(parseXml(xml), "cpu");
  const kept = (before?.children ?? []).filter(({ name, attributes }) => {
    if (name === "feature") return attributes.policy === "disable";
    // libvirt passes the host's cache through only together with the host's processor.
    return name === "cache" ? attributes.mode !== "passthrough" : name !== "model" && name !== "vendor";
  });
  const off = kept.flatMap(({ attributes }) => attributes.name ?? []);
  const common = baseline.children.filter(({ attributes }) => !off.includes(attributes.name ?? ""));
  // libvirt's default check would refuse features that the hypervisor emulates.
  const by = writeXml(treeOf("cpu", { mode: "custom", match: "exact", check: "none" }, [...common, ...kept]));
  return before === undefined
    ? xml.replace(/<\/domain>\s*$/, (end) => by + end)
    : replaced(xml, [{ element: before, by }]);
}
