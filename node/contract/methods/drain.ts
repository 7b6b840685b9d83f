/** The RPC methods that choose hosts for VMs, and that set the labels, rules and states on which the choice rests. */

import { z } from "zod";
import { busyOptions, noParams, reference } from "../fields.ts";
import { byHandler, method, TO_OWNER } from "../method.ts";
import { DomainRow } from "../schemas/domains.ts";
import { PlannedMove, PlannedMoves } from "../schemas/drain.ts";
import { DomainLabelFields, HostLabelFields, LabelWord } from "../schemas/labels.ts";

const host = reference.describe("by default the host that is asked").exactOptional();
const changes = z.record(LabelWord, LabelWord.nullable()).describe("null removes a label");

export const drainMethods = {
  /** Begins or ends a host's maintenance. One that was begun with `run` only ends with the same `run`. */
  maintenance: method({
    params: z.strictObject({ host, on: z.boolean(), run: z.string().min(1).max(64).exactOptional() }),
    result: HostLabelFields,
    audited: ["host", "on", "run"],
    forwarded: byHandler("migrate"),
  }),
  /** Chooses a destination for each running VM of a host, and forecasts the migrations. */
  "drain-plan": method({
    params: z.strictObject({
      host,
      to: reference.describe("the only destination; it may be in maintenance").exactOptional(),
      all: z.boolean().describe("also the VMs that are off").exactOptional(),
      domains: z.array(reference).readonly().describe("only the VMs with these ids").exactOptional(),
      without: z.array(reference).readonly().describe("ids of hosts that get no VM").exactOptional(),
      isRoundTrip: z
        .boolean()
        .describe(
          "the host will reboot: VMs with failover or older points avoid their replicas' hosts, and none moves if it could not return",
        )
        .exactOptional(),
      forecast: z.boolean().describe("false leaves out the times, which is faster").exactOptional(),
      measure: z.boolean().describe("first measure the links to the chosen hosts").exactOptional(),
      ...busyOptions.shape,
    }),
    result: PlannedMoves,
    audited: false,
    isOpenToMembers: true,
  }),
  /** Chooses the host for a VM's migration, or for its replica. Throws NO_HOST_FITS. */
  "choose-host": method({
    params: z.strictObject({ domain: reference, purpose: z.enum(["migration", "replica"]) }),
    result: PlannedMove.required({ to: true, why: true }),
    audited: false,
    forwarded: TO_OWNER,
  }),
  /** Lists the VMs that have left a host for maintenance, or are leaving the host that is asked. Asks their present hosts first. */
  "away-from-home": method({
    params: z.strictObject({ host }),
    result: z.array(DomainRow).readonly(),
    audited: false,
  }),
  /** Lists the ids of the VMs whose disks or recovery points a backup, export or test boot reads on this host. */
  "vms-in-use": method({
    params: noParams,
    result: z.strictObject({ domains: z.array(z.string()).readonly() }),
    audited: false,
    isOpenToMembers: true,
  }),
  label: method({
    params: z.strictObject({
      domain: reference,
      labels: changes.exactOptional(),
      requires: changes.exactOptional(),
      group: LabelWord.nullable().exactOptional(),
      home: z.null().describe("ends the right of return").exactOptional(),
    }),
    result: z.strictObject({ domain: z.string(), name: z.string(), ...DomainLabelFields.shape }),
    audited: ["labels", "requires", "group", "home"],
    forwarded: TO_OWNER,
  }),
  /** Changes the labels of the host that is asked. */
  "label-host": method({
    params: z.strictObject({ labels: changes }),
    result: HostLabelFields,
    audited: ["labels"],
  }),
};
