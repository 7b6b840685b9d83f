/**
 * Splits gossipsub's large messages (RPCs). One answer to a request (IWANT) holds all requested messages, and one
 * offer (IHAVE) names up to 5,000 ids per topic. In one piece, such an RPC could overflow the peer's queue, which resets
 * the stream.
 */

import type { RPC } from "@libp2p/gossipsub/message";

const MESSAGES_MAX = 64;
const MESSAGE_BYTES_MAX = 256 << 10;
const IDS_MAX = 1_000;

/** Splits a message into pieces, with the same content in the same order. A small message stays in one piece. */
export function* piecesOf(rpc: RPC): Generator<RPC> {
  const messages = messageGroups(rpc.messages);
  const ihaves = (rpc.control?.ihave ?? []).flatMap(({ topicID, messageIDs }) =>
    idGroups(messageIDs).map((ids) => ({ ...(topicID !== undefined && { topicID }), messageIDs: ids })),
  );
  const iwants = (rpc.control?.iwant ?? []).flatMap(({ messageIDs }) =>
    idGroups(messageIDs).map((ids) => ({ messageIDs: ids })),
  );
  const count = Math.max(1, messages.length, ihaves.length, iwants.length);
  for (let index = 0; index < count; index++) {
    const isFirst = index === 0;
    const { control } = rpc;
    yield {
      subscriptions: isFirst ? rpc.subscriptions : [],
      messages: messages[index] ?? [],
      ...(control !== undefined && {
        control: {
          ihave: ihaves.slice(index, index + 1),
          iwant: iwants.slice(index, index + 1),
          graft: isFirst ? control.graft : [],
          prune: isFirst ? control.prune : [],
          idontwant: isFirst ? control.idontwant : [],
        },
      }),
    };
  }
}

function messageGroups(messages: readonly RPC.Message[]): RPC.Message[][] {
  const groups: RPC.Message[][] = [];
  let bytes = 0;
  for (const message of messages) {
    const size = message.data?.byteLength ?? 0;
    const last = groups.at(-1);
    if (last === undefined || last.length === MESSAGES_MAX || bytes + size > MESSAGE_BYTES_MAX) {
      groups.push([message]);
      bytes = size;
    } else {
      last.push(message);
      bytes += size;
    }
  }
  return groups;
}

function idGroups(ids: readonly Uint8Array[]): Uint8Array[][] {
  const groups: Uint8Array[][] = [];
  for (let at = 0; at < ids.length; at += IDS_MAX) groups.push(ids.slice(at, at + IDS_MAX));
  return groups;
}
