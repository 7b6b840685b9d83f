/**
 * OWNERSHIP.md §15.5: tests how the daemon checks the signatures in a chain of custody (the signed record of a
 * domain's moves). It must continue its other work meanwhile, and no peer may keep it busy with such checks.
 */

import { generateKeyPair } from "@libp2p/crypto/keys";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { beforeAll, expect, test } from "vitest";
import { SignatureChecks } from "../../../../node/control/recovery/signature-checks.ts";
import { createLog } from "../../../../node/system/log.ts";
import { certify } from "../../../../node/transport/certificates.ts";
import { hostSigner } from "../../../../node/transport/host-signer.ts";
import { type SignedCertificate, verifyChain } from "../../../../protocol/custody.ts";

const LENGTH = 256;
/** How many signatures a host may show at once: four chains of 1024 certificates with two signatures each. */
const SIGNATURES_AT_ONCE = 8192;
const PEER = "a member";

let chain: SignedCertificate[];
const lines: string[] = [];
const log = createLog({ level: "warn", sink: (line) => lines.push(line) });

beforeAll(async () => {
  const key = await generateKeyPair("Ed25519");
  const self = peerIdFromPrivateKey(key).toString();
  const sign = hostSigner(key);
  chain = [];
  for (let generation = 2; generation < LENGTH + 2; generation++) {
    const facts = { kind: "handover", domain: "d", generation, from: self, to: self } as const;
    const before = chain.at(-1);
    chain.push(certify({ ...facts, timeMs: 1, word: "", before, written: undefined }, { self, sign }));
  }
});

test("the event loop goes on while signatures are checked, and a forged signature is still found", async () => {
  let turns = 0;
  let isDone = false;
  const turn = (): void => {
    turns += 1;
    if (!isDone) setImmediate(turn);
  };
  setImmediate(turn);
  const crypto = await new SignatureChecks(log).cryptoFor(chain, { peer: PEER, known: [] });
  isDone = true;
  expect(turns).toBeGreaterThan(LENGTH);
  expect(verifyChain(chain, crypto).problems).toEqual([]);
  const [one, other] = chain;
  const forged = { ...one!, fromSignature: other!.fromSignature! };
  expect(verifyChain([forged], crypto).problems.join()).toMatch(/the signature is not/);
});

test("a member can have a limited number of new signatures checked, and known ones do not count", async () => {
  let nowMs = 0;
  const checks = new SignatureChecks(log, () => nowMs);
  const show = (known: readonly SignedCertificate[]) => checks.cryptoFor(chain, { peer: PEER, known });
  const perChain = 2 * LENGTH;
  for (let shown = 0; shown < SIGNATURES_AT_ONCE / perChain; shown++) await show([]);
  await expect(show([])).rejects.toThrow("too many ownership certificates");
  expect(lines.join()).toContain("flood");
  await show(chain);
  await expect(checks.cryptoFor(chain.slice(0, 1), { peer: "another", known: [] })).resolves.toBeDefined();
  nowMs += 10_000;
  await show([]);
});
