/** Schemas of the labels of hosts and VMs, of a VM's rules and home, and of a host's maintenance state. */

import { z } from "zod";
import { LABEL_RULE, LABEL_WORD, LABELS_MAX } from "../../../protocol/labels.ts";
import { Time } from "./values.ts";

export const LabelWord = z.string().regex(LABEL_WORD, `must be ${LABEL_RULE}`);

export const LabelSet = z
  .record(LabelWord, LabelWord)
  .refine((labels) => Object.keys(labels).length <= LABELS_MAX, `must be at most ${LABELS_MAX} labels`);

export const HostLabelFields = z.strictObject({
  labels: LabelSet.exactOptional(),
  maintenance: z
    .strictObject({
      since: Time,
      by: z.string().describe("who began it"),
      run: z.string().describe("the rolling maintenance that began it, and that will end it").exactOptional(),
    })
    .describe("the host was drained, and no automatic choice picks it")
    .exactOptional(),
});
export type HostLabelFields = z.infer<typeof HostLabelFields>;

export const DomainLabelFields = z.strictObject({
  labels: LabelSet.exactOptional(),
  requires: LabelSet.describe("the labels that the VM's host must have").exactOptional(),
  group: z.string().describe("VMs of one group run on different hosts if they can").exactOptional(),
  home: z
    .strictObject({
      host: z.string(),
      hostName: z.string(),
      until: Time,
      wasRunning: z
        .literal(true)
        .describe("it ran when it left: its return starts it if it has crashed")
        .exactOptional(),
      wasDrained: z
        .literal(true)
        .describe("a drain has shut it down since: its return starts it")
        .exactOptional(),
    })
    .describe("the host that the VM has left for maintenance, and that may fetch it back")
    .exactOptional(),
});
export type DomainLabelFields = z.infer<typeof DomainLabelFields>;
