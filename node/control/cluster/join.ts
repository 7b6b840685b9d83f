/**
 * How a host becomes a member of a cluster. The host that wants to join (the joiner) connects to the host that made
 * the invitation (the inviter). The secret in the invitation protects the connection.
 *
 *   joiner                                        inviter
 *     │ u8 version · name · addresses                │
 *     │ ───────────────────────────────────────────▶ │ counts the use and signs the admission, both durably
 *     │ ◀──────────────── u8 1 · text, when refused  │
 *     │ ◀──────────── u8 0; items: the genesis and   │
 *     │               the statements; end            │
 *     │ ◀──────────── items: the secrets; end        │
 *     │ ◀──────────── items: the operator's          │
 *     │               statements; end, if there are  │
 *
 * A request of version 2 asks that the two hosts administer each other. The inviter refuses it unless the invitation
 * was made with `--admin`.
 *
 * The handshake has proven the joiner's identity. If the answer is lost, that use of the invitation is still counted,
 * and the host can join with another token.
 */

import { badField } from "../../../protocol/bytes.ts";
import { NAME_LENGTH_MAX } from "../../../protocol/limits.ts";
import { decodeExchange, encodeExchange, itemFrames } from "../../../protocol/members/exchange.ts";
import { ADDRESS_LENGTH_MAX, ADDRESSES_MAX, hexOf } from "../../../protocol/members/statement.ts";
import { hostNameOrId } from "../../../protocol/names.ts";
import { gapBetween, releaseUpTo060 } from "../../../protocol/versions.ts";
import { FieldReader, FieldWriter } from "../../../protocol/wire/fields.ts";
import { NodeError } from "../../errors/errors.ts";
import { versionRefusalIn } from "../../errors/peer-words.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { Log } from "../../system/log.ts";
import { JOIN_PROTOCOL } from "../../transport/cluster-keys.ts";
import { decodeSecret, encodeSecret, SECRETS_MAX } from "../../transport/cluster-secrets.ts";
import type { Identity } from "../../transport/identity.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { Channel } from "../../transport/network.ts";
import { RELEASE } from "../../version.ts";
import type { AuditLog } from "../audit/audit-log.ts";
import type { HostVersions } from "../peers/host-versions.ts";
import { askVersion } from "../peers/version-request.ts";
import type { AllowedHosts } from "./allowed-hosts.ts";
import { type Cluster, type Described, type Membership, NEW_KEY } from "./cluster.ts";
import { invitationId } from "./invitations.ts";
import { InviterDial } from "./inviter-dial.ts";
import { joinFailure } from "./join-failure.ts";
import type { Token } from "./token.ts";

const VERSION = 1;
const VERSION_WITH_ADMIN = 2;
const ADMITTED = 0;
const REFUSED = 1;
const JOIN_TIMEOUT_MS = 30_000;
/** Maximum size in bytes of the inviter's answer. The largest member list is smaller. */
const ANSWER_SIZE_MAX = 20 << 20;
const NO_ADMIN =
  "the token was made without --admin: use one of `sojourn invite --admin`, or join without --admin";
const NO_VBDS = { vbds: undefined, bitmapBytesMax: 0 } as const;

export type JoinsDeps = {
  cluster: Cluster;
  log: Log;
  audit: Pick<AuditLog, "add">;
  versions: Pick<HostVersions, "refuseJoiner">;
  allowed: Pick<AllowedHosts, "allowAdmin">;
  /** Whether a daemon with this member's key runs on another machine than the one that wants to join. */
  isElsewhere?(host: string, described: Described): Promise<boolean>;
};

/** Answers hosts that want to join. */
export async function serveJoins(
  network: KeyedNetwork,
  { cluster, log, audit, versions, allowed, isElsewhere = async () => false }: JoinsDeps,
): Promise<void> {
  await network.handle(JOIN_PROTOCOL, async (channel, connection) => {
    const signal = AbortSignal.timeout(JOIN_TIMEOUT_MS);
    const keyId = network.keyOf(connection)?.id;
    const request = await firstFrame(channel, signal);
    try {
      if (keyId === undefined)
        throw new NodeError("JOIN_REFUSED", { host: cluster.self, reason: "it has no such invitation" });
      const { asksAdmin, ...described } = readRequest(request);
      const name = hostNameOrId(channel.peer, described.name);
      versions.refuseJoiner(channel.peer, name);
      // A member may join again, for example after it lost its file. But refuse a cloned machine with a member's key.
      if (cluster.list()?.members().has(channel.peer) && (await isElsewhere(channel.peer, described))) {
        const reason = `another machine runs with this host's key: one of them was copied from the other after \`sojourn init\`; ${NEW_KEY}`;
        throw new NodeError("JOIN_REFUSED", { host: cluster.self, reason });
      }
      const invitation = cluster.invitations().find((each) => invitationId(each) === hexOf(keyId));
      if (asksAdmin && invitation !== undefined && !invitation.isAdmin)
        throw new NodeError("JOIN_REFUSED", { host: cluster.self, reason: NO_ADMIN });
      const membership = await cluster.redeem(keyId, channel.peer, described);
      if (asksAdmin) await allowed.allowAdmin(channel.peer, invitation?.madeBy ?? "an invitation");
      log.info("a host joined", { member: channel.peer, name });
      const caller = { kind: "host", host: channel.peer, name } as const;
      const at = new Date().toISOString();
      audit.add({
        at,
        caller,
        from: "network",
        change: "join",
        parameters: { invitation: hexOf(keyId), ...(asksAdmin && { admin: true }) },
        result: "done",
      });
      for (const frame of answerFrames(membership)) await channel.send(frame, signal);
    } catch (error) {
      const { message } = nodeErrorOf(error);
      log.warn("a host's request to join was refused", { peer: channel.peer, reason: message });
      const text = new FieldWriter();
      text.integer(REFUSED);
      text.text(reasonOf(error));
      await channel.send(text.finish(), signal);
    }
    await channel.close(signal);
  });
}

/**
 * Asks the inviter of `token` to admit this host. It uses a network of its own that only dials, so it works
 * without a daemon, and beside a running one. Throws JOIN_REFUSED, PEER_UNREACHABLE, HOST_TOO_OLD.
 */
export async function requestMembership(
  token: Token,
  {
    identity,
    log,
    described,
    asksAdmin = false,
  }: { identity: Identity; log: Log; described: Described; asksAdmin?: boolean },
): Promise<Membership> {
  if (asksAdmin && !token.isAdmin) throw new NodeError("USAGE", { reason: NO_ADMIN });
  if (token.inviter === identity.hostId) {
    const copied = "if this is the other machine, it was cloned from the inviting host after `sojourn init`";
    const reason = `this host's own key made that token: use it on the other machine; ${copied}: ${NEW_KEY}`;
    throw new NodeError("USAGE", { reason });
  }
  const dial = new InviterDial(token, { privateKey: identity.privateKey, log });
  try {
    const signal = AbortSignal.timeout(JOIN_TIMEOUT_MS);
    const connection = await dial.connect(signal);
    const inviter = (await askVersion(connection, RELEASE, signal)) ?? releaseUpTo060();
    const gap = gapBetween({ ...RELEASE, name: described.name }, { ...inviter, name: "the inviting host" });
    if (gap !== undefined) throw new NodeError("HOST_TOO_OLD", gap);
    const channel = await connection.open(JOIN_PROTOCOL, signal);
    await channel.send(encodeRequest(described, { asksAdmin }), signal);
    const membership = await readAnswer(channel, { token, signal });
    await channel.close(signal);
    return membership;
  } catch (cause) {
    throw joinFailure(cause, token);
  } finally {
    await dial.stop();
  }
}

export function encodeRequest({ name, addresses }: Described, { asksAdmin = false } = {}): Uint8Array {
  const to = new FieldWriter();
  to.integer(asksAdmin ? VERSION_WITH_ADMIN : VERSION);
  to.name(name, NAME_LENGTH_MAX);
  for (const list of [addresses.control, addresses.data]) {
    to.integer(list.length);
    for (const address of list) to.name(address, ADDRESS_LENGTH_MAX);
  }
  return to.finish();
}

function readRequest(frame: Uint8Array): Described & { asksAdmin: boolean } {
  const from = new FieldReader("join", frame, NO_VBDS);
  const version = from.integer("version", { min: VERSION, max: VERSION_WITH_ADMIN });
  const name = from.name("name", NAME_LENGTH_MAX);
  const list = (field: string): string[] => {
    const count = from.integer(field, { min: 0, max: ADDRESSES_MAX });
    return Array.from({ length: count }, () => from.name(field, ADDRESS_LENGTH_MAX));
  };
  const addresses = { control: list("control"), data: list("data") };
  from.end();
  return { name, addresses, asksAdmin: version === VERSION_WITH_ADMIN };
}

function* answerFrames({ genesis, statements, secrets, operator }: Membership): Generator<Uint8Array> {
  yield Uint8Array.of(ADMITTED);
  for (const frame of itemFrames([genesis, ...statements])) yield encodeExchange(frame);
  yield encodeExchange({ type: "end" });
  for (const frame of itemFrames(secrets.map(encodeSecret))) yield encodeExchange(frame);
  yield encodeExchange({ type: "end" });
  if (operator.length === 0) return;
  for (const frame of itemFrames(operator)) yield encodeExchange(frame);
  yield encodeExchange({ type: "end" });
}

async function readAnswer(
  channel: Channel,
  { token, signal }: { token: Token; signal: AbortSignal },
): Promise<Membership> {
  const frames = channel.frames(signal);
  const first = await frames.next();
  if (first.done === true) throw badField("join.answer", "none");
  const head = new FieldReader("join", first.value, NO_VBDS);
  if (head.integer("answer") !== ADMITTED) {
    throw new NodeError("JOIN_REFUSED", { host: token.inviter, reason: head.text("reason") });
  }
  const [genesis, ...statements] = await itemsUntilEnd(frames);
  if (genesis === undefined) throw badField("join.genesis", "none");
  const secrets = (await itemsUntilEnd(frames)).slice(0, SECRETS_MAX).map(decodeSecret);
  if (secrets.length === 0) throw badField("join.secrets", "none");
  const operator = await itemsUntilEnd(frames, { mayBeAbsent: true });
  return { genesis, statements, secrets, operator };
}

async function itemsUntilEnd(
  frames: AsyncGenerator<Uint8Array>,
  { mayBeAbsent = false } = {},
): Promise<Uint8Array[]> {
  const items: Uint8Array[] = [];
  let sizeBytes = 0;
  for (;;) {
    const { value, done } = await frames.next();
    if (done === true && mayBeAbsent && items.length === 0) return [];
    if (done === true) throw badField("join.answer", "the answer is incomplete");
    const frame = decodeExchange(value);
    if (frame.type === "end") return items;
    if (frame.type !== "items") throw badField("join.answer", `unexpected ${frame.type}`);
    sizeBytes += value.byteLength;
    if (sizeBytes > ANSWER_SIZE_MAX) throw badField("join.answer", "the answer is too large");
    items.push(...frame.items);
  }
}

async function firstFrame(channel: Channel, signal: AbortSignal): Promise<Uint8Array> {
  for await (const frame of channel.frames(signal)) return frame;
  throw badField("join.request", "none");
}

function reasonOf(error: unknown): string {
  const { code, detail, message } = nodeErrorOf(error);
  return code === "JOIN_REFUSED"
    ? (detail as { reason: string }).reason
    : (versionRefusalIn(error) ?? message);
}
