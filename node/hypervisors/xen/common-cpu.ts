/** `set --cpu-common` for Xen: hides from a guest what only some hosts' processors have, with xl's setting `cpuid`. */

import { z } from "zod";
import { quietly } from "../../../protocol/errors.ts";
import { usage } from "../../errors/errors.ts";
import type { CommonCpu, CpuOffer } from "../hypervisor.ts";
import { parseXenConfig } from "./config.ts";
import {
  type CpuWords,
  commonFeatures,
  cpuWordsOf,
  missingFeatures,
  vendorOf,
} from "./processor-features.ts";
import type { Xl } from "./xl.ts";

const Words = z.record(z.string(), z.string().regex(/^[\da-f]{8}$/));
/** What a host shows to a guest that boots there. */
const Offer = z.object({ pv: Words, hvm: Words });

export function xenCommonCpu(xl: Pick<Xl, "cpuPolicy">): CommonCpu {
  return {
    offer: async () => {
      const policies = await xl.cpuPolicy();
      return JSON.stringify({
        pv: cpuWordsOf(policies, /^PV Default$/),
        hvm: cpuWordsOf(policies, /^HVM Default$/),
      });
    },
    choose: async (config, offers) => {
      const { type, options } = parseXenConfig(config);
      const hosts = wordsOf(offers, type === "pv" ? "pv" : "hvm");
      const { common, cpuid, unshown } = commonFeatures(hosts);
      const differing = [...new Set(hosts.flatMap((words) => missingFeatures(words, common)))];
      // xl's bit strings cannot name a model-specific register.
      const { hidden, kept } = Object.groupBy(differing, (name) =>
        name.includes("msr-") ? "kept" : "hidden",
      );
      const notes = [
        hidden === undefined ? "no feature has to be hidden" : `hidden from the guest: ${hidden.join(", ")}`,
        ...(kept === undefined
          ? []
          : [`cannot be hidden, and may still need \`migrate --force-cpu\`: ${kept.join(", ")}`]),
        ...(unshown.length === 0
          ? []
          : [`the guest may miss these mitigations, which only some hosts need: ${unshown.join(", ")}`]),
        ...(options.cpuid === undefined
          ? []
          : [`this replaces its setting cpuid = ${JSON.stringify(options.cpuid)}`]),
      ];
      return { settings: JSON.stringify({ options: { cpuid: cpuid.length === 0 ? null : cpuid } }), notes };
    },
  };
}

function wordsOf(offers: readonly CpuOffer[], type: "pv" | "hvm"): CpuWords[] {
  const hosts = offers.map(({ offer }) => quietly(() => Offer.parse(JSON.parse(offer))[type]) ?? {});
  const vendors = hosts.map(vendorOf);
  if (vendors.every((vendor) => vendor !== "" && vendor === vendors[0])) return hosts;
  const each = offers.map(({ hostName }, index) => `${hostName}: ${vendors[index] || "unknown"}`);
  throw usage(
    `a running guest needs processors of one vendor (${each.join(", ")}): choose hosts with --cpu-hosts`,
  );
}
