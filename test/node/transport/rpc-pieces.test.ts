import type { RPC } from "@libp2p/gossipsub/message";
import { expect, it } from "vitest";
import { piecesOf } from "../../../node/transport/rpc-pieces.ts";

function message(index: number, sizeBytes: number): RPC.Message {
  return { topic: "t", data: new Uint8Array(sizeBytes).fill(index) };
}

function ids(count: number): Uint8Array[] {
  return Array.from({ length: count }, (_, index) => Uint8Array.of(index, index >> 8));
}

it("piecesOf leaves a small gossip RPC whole", () => {
  const control = {
    ihave: [{ topicID: "t", messageIDs: ids(3) }],
    iwant: [{ messageIDs: ids(2) }],
    graft: [{ topicID: "t" }],
    prune: [{ topicID: "u", peers: [] }],
    idontwant: [{ messageIDs: ids(1) }],
  };
  const rpc = { subscriptions: [{ topic: "t", subscribe: true }], messages: [message(0, 9)], control };
  expect([...piecesOf(rpc)]).toEqual([rpc]);
  expect([...piecesOf({ subscriptions: [], messages: [] })]).toEqual([{ subscriptions: [], messages: [] }]);
});

it("piecesOf splits many or large messages into limited pieces, in order and without loss", () => {
  const messages = [
    ...Array.from({ length: 200 }, (_, index) => message(index, 100)),
    ...Array.from({ length: 10 }, (_, index) => message(index, 60 << 10)),
  ];
  const pieces = [...piecesOf({ subscriptions: [], messages })];
  expect(pieces.flatMap((piece) => piece.messages)).toEqual(messages);
  for (const piece of pieces) {
    expect(piece.messages.length).toBeLessThanOrEqual(64);
    const bytes = piece.messages.reduce((sum, { data }) => sum + data!.byteLength, 0);
    expect(bytes).toBeLessThanOrEqual(256 << 10);
  }
});

it("piecesOf splits long lists of message ids, and sends everything else only once", () => {
  const control: RPC.ControlMessage = {
    ihave: [
      { topicID: "t", messageIDs: ids(2_500) },
      { topicID: "u", messageIDs: ids(10) },
    ],
    iwant: [{ messageIDs: ids(1_200) }],
    graft: [{ topicID: "t" }],
    prune: [],
    idontwant: [],
  };
  const pieces = [...piecesOf({ subscriptions: [], messages: [], control })];
  const ihaves = pieces.flatMap((piece) => piece.control!.ihave);
  expect(ihaves.map(({ topicID, messageIDs }) => [topicID, messageIDs.length])).toEqual([
    ["t", 1_000],
    ["t", 1_000],
    ["t", 500],
    ["u", 10],
  ]);
  expect(pieces.flatMap((piece) => piece.control!.iwant.flatMap(({ messageIDs }) => messageIDs))).toEqual(
    ids(1_200),
  );
  expect(pieces.flatMap((piece) => piece.control!.graft)).toEqual([{ topicID: "t" }]);
});
