/** The RPC methods for this host's daemon, and for who may use it. */

import { z } from "zod";
import { name, noParams, reference } from "../fields.ts";
import { method } from "../method.ts";
import { AccessToken, BrowserSession, NewToken, PageLink, Role } from "../schemas/access.ts";
import { AuditEntry } from "../schemas/audit.ts";
import { AllowedHost, HostCommand, TakenCommands } from "../schemas/commands.ts";
import { HostInfo } from "../schemas/hosts.ts";

export const hostMethods = {
  info: method({
    params: noParams,
    result: HostInfo,
    audited: false,
  }),
  audit: method({
    params: z.strictObject({
      domain: reference.exactOptional(),
      last: z.int().min(1).max(10_000).exactOptional(),
    }),
    /** The entries of the audit log, the oldest first. */
    result: z.array(AuditEntry).readonly(),
    audited: false,
    findsRemovedDomains: true,
  }),
  /** Tests only: the daemon does `action` when it next reaches the fault point `point`. */
  "arm-fault": method({
    params: z.strictObject({ point: z.string().min(1).max(256), action: z.string().min(1).max(256) }),
    result: z.strictObject({ armed: z.literal(true) }),
    audited: ["point", "action"],
  }),
  /** Tests only: sends a recovery point to each host that has a schedule, without waiting for its interval. */
  "send-points": method({
    params: z.strictObject({ domain: reference }),
    result: z.strictObject({}),
    audited: [],
  }),
  "stop-daemon": method({
    params: noParams,
    result: z.strictObject({ stopping: z.literal(true) }),
    audited: [],
  }),
  /** Says that the host is shutting down. It takes no VM from other hosts until the caller disconnects. */
  "host-stopping": method({ params: noParams, result: z.strictObject({}), audited: [] }),
  /**
   * Allows another host to run commands on this one. `only` lists the allowed commands; without it, all are allowed.
   */
  allow: method({
    params: z.strictObject({
      host: reference,
      only: z.array(HostCommand).min(1).exactOptional(),
      maintain: z
        .literal(true)
        .describe("also the right to have this host serviced; without `only`, the commands stay as they are")
        .exactOptional(),
      admin: z
        .literal(true)
        .describe("every command about a VM, whatever `only` says; that host is then as trusted as root")
        .exactOptional(),
    }),
    result: AllowedHost,
    audited: ["host", "only", "maintain", "admin"],
  }),
  /** Lists the hosts that may run commands on this one. */
  allowed: method({
    params: noParams,
    result: z.array(AllowedHost).readonly(),
    audited: false,
  }),
  /** Withdraws all rights that `allow` has given to a host. */
  disallow: method({
    params: z.strictObject({ host: reference }),
    result: z.strictObject({ host: z.string(), hostName: z.string() }),
    audited: ["host"],
  }),
  /** Asks another host which commands it accepts from this one. */
  "taken-commands": method({
    params: z.strictObject({ host: reference }),
    result: TakenCommands,
    audited: false,
  }),
  /** Makes a link to this host's page. The first person who opens the link is signed in. */
  "page-link": method({
    params: z.strictObject({ role: Role.exactOptional() }),
    result: PageLink,
    audited: ["role"],
  }),
  "token-create": method({
    params: z.strictObject({ name, role: Role.exactOptional() }),
    result: NewToken,
    audited: ["name", "role"],
  }),
  "token-list": method({
    params: noParams,
    result: z.array(AccessToken).readonly(),
    audited: false,
  }),
  "token-remove": method({
    params: z.strictObject({ name }),
    result: z.strictObject({ name: z.string() }),
    audited: ["name"],
  }),
  /** Lists the browsers that are signed in. */
  "session-list": method({
    params: noParams,
    result: z.array(BrowserSession).readonly(),
    audited: false,
  }),
  /**
   * Signs out the browser with this session. `all` signs out every browser, and invalidates the unused sign-in links.
   */
  "session-end": method({
    params: z.strictObject({ session: z.string().min(1).max(64) }),
    result: z.strictObject({ ended: z.int().min(0) }),
    audited: ["session"],
  }),
};
