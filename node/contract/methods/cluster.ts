/** The RPC methods for the cluster and its members. */

import { z } from "zod";
import { DAY_MS, noParams, reference } from "../fields.ts";
import { method } from "../method.ts";
import {
  AdmittedRow,
  Invitation,
  InvitationRow,
  Joined,
  Left,
  OperatorReport,
  Revoked,
  Rotation,
  WatchEvent,
} from "../schemas/cluster.ts";
import { HostHears, MemberRow } from "../schemas/hosts.ts";

const invite = z.strictObject({
  expiresMs: z
    .int()
    .min(1_000)
    .max(30 * DAY_MS)
    .exactOptional(),
  uses: z.int().min(1).max(1000).exactOptional(),
  admin: z.literal(true).describe("a host that joins with `admin` may administer this one").exactOptional(),
});

/** Statements that an operator's key has signed. */
const operatorStatements = z.array(z.base64().max(64 << 10)).max(16);

const revoke = z.strictObject({
  host: reference,
  reason: z
    .string()
    .min(1)
    .max(256)
    .regex(/^\P{Cc}+$/u, "must be one line")
    .exactOptional(),
  withAdmitted: z.boolean().exactOptional(),
  force: z.boolean().exactOptional(),
  signed: operatorStatements.exactOptional(),
});

const rotateSecret = z.strictObject({
  overlapMs: z
    .int()
    .min(0)
    .max(365 * DAY_MS)
    .exactOptional(),
});

export const clusterMethods = {
  hosts: method({
    params: noParams,
    result: z.array(MemberRow).readonly(),
    audited: false,
  }),
  members: method({
    params: noParams,
    result: z.array(MemberRow).readonly(),
    audited: false,
  }),
  /** Asks every host how well it receives the others' messages. */
  "host-map": method({
    params: noParams,
    result: z.array(HostHears).readonly(),
    audited: false,
  }),
  /** Reports changes in the cluster until the client disconnects. */
  watch: method({
    params: noParams,
    /** This result comes when the daemon stops. Normally the client disconnects before that. */
    result: z.strictObject({ ended: z.literal(true) }),
    event: WatchEvent,
    audited: false,
  }),
  /** Tells the cluster that this host leaves, and stops the daemon. The host's VMs keep running. */
  leave: method({
    params: noParams,
    result: Left,
    audited: [],
  }),
  invite: method({
    params: invite,
    result: Invitation,
    audited: ["expiresMs", "uses", "admin"],
  }),
  /** Lists the open invitations that this host made. */
  invitations: method({
    params: noParams,
    result: z.array(InvitationRow).readonly(),
    audited: false,
  }),
  /** Withdraws an open invitation of this host; with `all`, withdraws every one. */
  withdraw: method({
    params: z.strictObject({ invitation: z.string().min(1).max(64) }),
    result: z.strictObject({ withdrawn: z.int().min(0) }),
    audited: ["invitation"],
  }),
  join: method({
    params: z.strictObject({
      token: z.string().min(1).max(8192),
      admin: z.literal(true).describe("this host and the inviter administer each other").exactOptional(),
    }),
    result: Joined,
    audited: ["admin"],
  }),
  /** Lists the members that a host admitted, and those that these members admitted in turn. */
  admitted: method({
    params: z.strictObject({ host: reference }),
    result: z.array(AdmittedRow).readonly(),
    audited: false,
  }),
  /** Excludes a host from the cluster for ever. `force`: even if the host has VMs. */
  revoke: method({
    params: revoke,
    result: Revoked,
    audited: ["host", "withAdmitted", "force"],
  }),
  /** Returns the operator key that this host trusts. If one is set, only that key can admit and revoke hosts. */
  operator: method({
    params: noParams,
    result: OperatorReport,
    audited: false,
  }),
  /** Makes the cluster trust the operator key that signed these statements. `replace` overrides an existing key. */
  operate: method({
    params: z.strictObject({
      key: z.string().min(1).max(64),
      statements: operatorStatements,
      replace: z.boolean().exactOptional(),
    }),
    result: OperatorReport,
    audited: ["key", "replace"],
  }),
  "rotate-secret": method({
    params: rotateSecret,
    result: Rotation,
    audited: ["overlapMs"],
  }),
};
