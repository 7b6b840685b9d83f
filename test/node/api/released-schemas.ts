/**
 * The fields of each answer of the released version (`e57dcd9`): of the control API's methods, and of the commands that
 * print JSON without a daemon. People's scripts read these fields, so today's answers must have them, too.
 */

import { z } from "zod";

const Texts = z.array(z.string());
const Numbers = z.array(z.number());
const Facts = z.record(z.string(), z.unknown());
const Seen = { seenBy: z.string(), ageSeconds: z.number() };
const Revocation = z.object({ byName: z.string(), reason: z.string() });
const SyncMethod = z.enum(["bitmaps", "hashes", "allocated", "everything"]);
const DomainState = z.enum([
  "running",
  "suspended",
  "incoming",
  "shutoff",
  "crashed",
  "undecided",
  "gone",
  "unknown",
]);

const HostRow = z.object({
  host: z.string(),
  hostName: z.string(),
  self: z.boolean(),
  state: z.enum(["alive", "suspect", "dead", "left", "unknown", "revoked"]),
  addresses: Texts,
  domains: z.number().optional(),
  freeBytes: z.number().optional(),
  roundTripMs: z.number().optional(),
  ...Seen,
});

const MemberRow = HostRow.extend({
  stateSeconds: z.number().optional(),
  incarnation: z.number().optional(),
  accusers: Texts.optional(),
  conflicts: Texts.optional(),
  isTwice: z.boolean().optional(),
  revoked: Revocation.optional(),
});

const Progress = z.object({
  phase: z.string(),
  iteration: z.number(),
  sentBytes: z.number(),
  totalBytes: z.number().optional(),
  memoryBytes: z.number(),
  rateBytesPerSecond: z.number(),
  dirtyRateBytesPerSecond: z.number(),
  remainingBlocks: z.number(),
  etaSeconds: z.number().optional(),
  connected: z.boolean(),
});

const HopReport = z.object({
  migration: z.string(),
  domain: z.string(),
  from: z.string(),
  to: z.string(),
  generation: z.number(),
  rung: SyncMethod,
  reason: z.string(),
  diskBytesSent: z.number(),
  blocksChanged: z.number(),
  blocksResent: z.number(),
  bytesAllocated: z.number(),
  memoryBytesSent: z.number(),
  downtimeMs: z.number(),
  disruptionMs: z.number(),
  totalMs: z.number(),
  pushed: z.number(),
  pulled: z.number(),
  superseded: z.number(),
  iterations: z.number(),
  writeShare: z.number(),
  blocksLeft: z.number(),
});

const DomainRow = z.object({
  id: z.string(),
  name: z.string(),
  state: DomainState,
  host: z.string(),
  hostName: z.string(),
  generation: z.number(),
  memoryBytes: z.number(),
  vbds: z.array(z.object({ name: z.string(), sizeBytes: z.number() })),
  replicas: z.array(
    z.object({
      hostName: z.string(),
      generation: z.number(),
      dirtyBlocks: z.number().optional(),
      ageSeconds: z.number().optional(),
    }),
  ),
  migration: Progress.extend({ migration: z.string(), fromName: z.string(), toName: z.string() }).optional(),
  restarting: z.literal(true).optional(),
  conflict: z.array(z.object({ host: z.string(), hostName: z.string(), generation: z.number() })).optional(),
  revoked: Revocation.optional(),
  ...Seen,
});

const DomainDetail = DomainRow.extend({
  hypervisor: z.string(),
  config: z.string().optional(),
  createdAt: z.string().optional(),
  stateDetail: z.string().optional(),
  vbdFiles: z
    .array(
      z.object({
        name: z.string(),
        path: z.string(),
        attachment: z.string(),
        uri: z.string().optional(),
        bytesAllocated: z.number().optional(),
      }),
    )
    .optional(),
  guest: Facts.optional(),
  lastHop: HopReport.optional(),
  advice: z.string(),
});

const PlanRow = z.object({
  host: z.string(),
  hostName: z.string(),
  reachable: z.boolean(),
  vbds: z.array(
    z.object({
      name: z.string(),
      rung: SyncMethod,
      reason: z.string(),
      blocks: z.number(),
      bytes: z.number(),
      origin: z.string().optional(),
    }),
  ),
  bytes: z.number(),
  refusal: z.string().optional(),
});

const ReplicaRow = z.object({
  domain: z.string(),
  name: z.string(),
  host: z.string(),
  hostName: z.string(),
  generation: z.number(),
  ownerGeneration: z.number(),
  dirtyBlocks: z.number().optional(),
  dirtyBytes: z.number().optional(),
  ...Seen,
});

const HistoryRow = z.object({
  generation: z.number(),
  host: z.string(),
  hostName: z.string(),
  startedAt: z.string().optional(),
  hop: HopReport.optional(),
  custody: z.object({ kind: z.string(), fromName: z.string(), signedBy: Texts }).optional(),
  recovered: z.object({ outcome: z.string(), facts: Facts }).optional(),
});

const CustodyReport = z.object({
  certificates: z.array(
    z.object({
      domain: z.string(),
      kind: z.string(),
      generation: z.number(),
      from: z.string(),
      to: z.string(),
      fromName: z.string(),
      toName: z.string(),
      previous: z.string(),
      digest: z.string(),
      timeMs: z.number(),
      word: z.string(),
      signedBy: Texts,
      fromSignature: z.string().optional(),
      toSignature: z.string().optional(),
    }),
  ),
  problems: Texts,
  incomplete: Numbers,
  gaps: Numbers,
  cutOff: Numbers,
  domain: z.string(),
  name: z.string(),
  unreached: z.string().optional(),
  ...Seen,
});

const Done = z.object({ domain: z.string(), name: z.string(), state: DomainState });

export const releasedResults = {
  info: z.object({
    host: z.string(),
    hostName: z.string(),
    version: z.string(),
    protocolVersion: z.number(),
    pid: z.number(),
    startedAt: z.string(),
    dataDir: z.string(),
    cluster: z.string().optional(),
    addresses: Texts,
    hypervisors: Texts,
    domains: z.number(),
  }),
  hosts: z.array(HostRow),
  members: z.array(MemberRow),
  watch: z.object({ ended: z.literal(true) }),
  leave: z.object({ host: z.string(), hostName: z.string(), domains: z.number() }),
  invite: z.object({
    token: z.string(),
    cluster: z.string(),
    host: z.string(),
    expiresAt: z.string(),
    uses: z.number(),
    isLocal: z.boolean(),
  }),
  join: z.object({ cluster: z.string(), host: z.string(), hostName: z.string(), members: z.number() }),
  revoke: z.object({
    host: z.string(),
    hostName: z.string(),
    members: z.number(),
    domains: z.array(z.object({ name: z.string(), copies: Texts })),
  }),
  "rotate-secret": z.object({ epoch: z.number(), othersEndAt: z.string() }),
  create: Done,
  start: Done.extend({ unheard: Texts.optional() }),
  stop: Done,
  destroy: Done,
  purge: z.object({ domain: z.string(), name: z.string(), left: Texts, replicas: Texts }),
  list: z.array(DomainRow),
  show: DomainDetail,
  plan: z.array(PlanRow),
  migrate: HopReport,
  cancel: z.object({ domain: z.string(), name: z.string(), migration: z.string(), hostName: z.string() }),
  recover: z.object({
    domain: z.string(),
    name: z.string(),
    found: Texts,
    did: Texts,
    decision: z.string(),
    where: z.string(),
    advice: z.string().optional(),
    adoption: z.object({ from: z.string(), generation: z.number() }).optional(),
  }),
  replicas: z.array(ReplicaRow),
  history: z.array(HistoryRow),
  custody: CustodyReport,
  verify: z.object({
    domain: z.string(),
    name: z.string(),
    ok: z.boolean(),
    errors: z.number(),
    blocksChecked: z.number().optional(),
    pagesChecked: z.number().optional(),
    durationMs: z.number(),
    detail: Facts.optional(),
  }),
  "arm-fault": z.object({ armed: z.literal(true) }),
  "stop-daemon": z.object({ stopping: z.literal(true) }),
};

export const releasedEvents = {
  migrate: Progress,
  watch: z.discriminatedUnion("kind", [
    z.object({
      kind: z.literal("member"),
      at: z.string(),
      host: z.string(),
      hostName: z.string(),
      from: z.string().optional(),
      to: z.string().optional(),
    }),
    z.object({
      kind: z.literal("domain"),
      at: z.string(),
      domain: z.string(),
      name: z.string().optional(),
      host: z.string().optional(),
      hostName: z.string().optional(),
      generation: z.number().optional(),
      state: DomainState.optional(),
      conflict: Texts.optional(),
    }),
  ]),
};

/** The JSON output of the commands that need no daemon. */
export const releasedOutputs = {
  init: z.object({
    config: z.string(),
    key: z.string(),
    configCreated: z.boolean(),
    keyCreated: z.boolean(),
    host: z.string(),
    cluster: z.string(),
  }),
  "init --reference": z.array(
    z.object({
      option: z.string(),
      kind: z.enum(["boolean", "number", "text", "json"]),
      flag: z.string(),
      description: z.string(),
      default: z.unknown().optional(),
      reason: z.string().optional(),
    }),
  ),
  doctor: z.object({
    findings: z.array(
      z.object({
        what: z.string(),
        state: z.enum(["ok", "limited", "missing"]),
        found: z.string(),
        costs: z.string().optional(),
        remedy: z.string().optional(),
        isNeeded: z.boolean().optional(),
      }),
    ),
  }),
  "setup --xen": z.object({
    steps: z.array(z.object({ action: z.string(), path: z.string(), what: z.string() })),
    done: z.boolean(),
  }),
  repair: z.object({ copy: z.string(), domains: Texts, unreadable: Texts }),
};
