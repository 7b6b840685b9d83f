/** Tests the bytes of a host's record of networks. */

import { generateKeyPair } from "@libp2p/crypto/keys";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { expect, test } from "vitest";
import {
  networkIdOf,
  RECORD_PURPOSE,
  readRecord,
  signRecord,
} from "../../../../node/control/networks/signed-record.ts";
import { hostSigner } from "../../../../node/transport/host-signer.ts";
import type { HostRecord, NetworkDefinition } from "../../../../protocol/networks/records.ts";

const [key, otherKey] = [await generateKeyPair("Ed25519"), await generateKeyPair("Ed25519")];
const host = peerIdFromPrivateKey(key).toString();
const OFFICE = { name: "office", createdBy: host, createdAtMs: 1, hosts: [host] };

function recordOf(definition: NetworkDefinition, id = networkIdOf(definition)): HostRecord {
  const part = { id, definition, added: [], isAttached: true, domains: 0, wantsLinks: false, down: [] };
  return { host, seq: 1, parts: [part], removed: [] };
}

function read(record: HostRecord, signer = key): unknown {
  const result = readRecord(signRecord(record, hostSigner(signer, RECORD_PURPOSE)).bytes);
  return typeof result === "string" ? result : result.record;
}

test("a record is read as it was signed, without the fields of later versions", () => {
  expect(read({ ...recordOf(OFFICE), later: true } as HostRecord)).toEqual(recordOf(OFFICE));
});

test("a record that another host has signed is refused", () => {
  expect(read(recordOf(OFFICE), otherKey)).toBe("forged");
});

test("a network's hosts cannot be changed under its id", () => {
  expect(read(recordOf({ ...OFFICE, hosts: ["other"] }, networkIdOf(OFFICE)))).toBe("malformed");
});

test("names and subnets that would reach the host's commands or routes are refused", () => {
  const wrong = [{ name: "a b" }, { name: "../lo" }, { libvirt: "a'b" }, { subnet: "0.0.0.0/1" }];
  for (const fields of wrong) expect(read(recordOf({ ...OFFICE, ...fields }))).toBe("malformed");
  expect(readRecord(new Uint8Array(3))).toBe("malformed");
});
