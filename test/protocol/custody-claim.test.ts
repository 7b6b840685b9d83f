/**
 * Tests OWNERSHIP.md §15.4: which proof another host must show before a host gives up its domain to it, and which
 * proof a source must show before it may write to a copy.
 */

import { describe, expect, it } from "vitest";
import type { Certificate, SignedCertificate } from "../../protocol/custody.ts";
import {
  type ArrivalFacts,
  type ClaimFacts,
  unprovedArrival,
  unprovedReasonOf,
} from "../../protocol/custody-claim.ts";
import { NOBODY } from "../../protocol/recovery.ts";
import { crypto, next, signatureOf } from "./certificates.ts";

/** Returns the certificate with one signature: of the host that has to sign this kind of certificate, or of `by`. */
function signed(certificate: Certificate, by?: string): SignedCertificate {
  const end = certificate.kind === "handover" ? "from" : "to";
  const signer = by ?? certificate[end];
  const signature = signatureOf(signer, certificate);
  return { certificate, [`${end}Signature`]: signature };
}

/** The domain went from A to B and back. A has it in generation 3 (its third stay on a host), and B has a copy. */
const toB = next(undefined, { to: "B" });
const back = next(toB, { to: "A" });
const known = [toB, back].map((certificate) => signed(certificate));

function unprovedReason(
  shown: readonly SignedCertificate[],
  facts: Partial<ClaimFacts> = {},
): string | undefined {
  const last = shown.at(-1)?.certificate;
  const claim = { owner: last?.to ?? "M", generation: last?.generation ?? 9 };
  return unprovedReasonOf(
    shown,
    { domain: "d", claim, self: "A", held: 3, known, hadIt: ["B"], ...facts },
    crypto,
  );
}

describe("a claim to this host's domain is believed", () => {
  const adopted = next(back, { kind: "adopted", to: "B" });
  const toC = next(adopted, { to: "C" });

  it("a claim is believed with an adoption by a host that had the domain, and with later handovers from there", () => {
    expect(unprovedReason([...known, signed(adopted)])).toBeUndefined();
    expect(unprovedReason([...known, signed(adopted), signed(toC)])).toBeUndefined();
  });

  it("a claim is believed even if the adopter, or this host, did not know the newest certificates", () => {
    const late = next(toB, { kind: "adopted", generation: 5, to: "B" });
    expect(unprovedReason([known[0]!, signed(late)])).toBeUndefined();
    expect(unprovedReason([known[0]!, signed(late)], { known: [] })).toBeUndefined();
  });

  it("a claim is believed against this host's own adoption, if it shows the handovers that this host did not know", () => {
    const mine = next(toB, { kind: "adopted", to: "A" });
    const toC3 = next(toB, { to: "C" });
    const toB4 = next(toC3, { to: "B" });
    const chain = [known[0]!, signed(mine)];
    expect(unprovedReason([known[0]!, signed(toC3), signed(toB4)], { known: chain })).toBeUndefined();
  });

  it("a claim is believed with a handover that this host signed itself but that its journal has lost", () => {
    const given = next(back, { to: "C" });
    expect(unprovedReason([...known, signed(given)])).toBeUndefined();
    expect(unprovedReason([signed({ ...given, previous: "none" })], { known: [] })).toBeUndefined();
  });
});

describe("a claim to this host's domain is refused", () => {
  const adopted = next(back, { kind: "adopted", to: "B" });
  const byMallory = next(back, { kind: "adopted", to: "M" });
  const fromMallory = next(undefined, { generation: 9, from: "M", to: "M" });

  it.each<[string, readonly SignedCertificate[], RegExp, Partial<ClaimFacts>?]>([
    ["without any certificate", [], /no certificate/],
    [
      "with a chain that ends before the claimed generation",
      known,
      /end with generation 3/,
      { claim: { owner: "B", generation: 9 } },
    ],
    [
      "with a chain that ends with another owner",
      [...known, signed(adopted)],
      /of B/,
      { claim: { owner: "M", generation: 4 } },
    ],
    ["with an adoption by a host that never had the VM", [...known, signed(byMallory)], /never had/],
    ["with an adoption that another host signed", [...known, signed(adopted, "M")], /signature is not B's/],
    ["with a chain that does not begin with this host", [signed(fromMallory)], /but A owned the VM/],
    [
      "with a sound chain that is continued after a gap",
      [...known, signed({ ...fromMallory, to: "B" })],
      /but A owned the VM/,
    ],
    [
      "with a handover by a host that had already given the VM to this one",
      [known[0]!, signed(next(toB, { to: "M" })), signed(next(next(toB, { to: "M" }), { to: "B" }))],
      /given to A already/,
    ],
    [
      "with a certificate that this host gave the VM back, which it never did",
      [...known, signed(next(back, { kind: "taken back", to: "B", from: "A" }))],
      /no record of giving generation \d+ back/,
      { known: [known[0]!], hadIt: [] },
    ],
    [
      "with a certificate of another VM",
      [signed({ ...adopted, domain: "other", previous: "none" })],
      /another VM/,
    ],
    [
      "with a chain that is older than this host's own generation",
      [known[0]!],
      /no certificate of a generation after 3/,
      { known: [] },
    ],
  ])("a claim to a domain is refused %s", (_, shown, reason, facts) => {
    expect(unprovedReason(shown, facts)).toMatch(reason);
  });
});

/**
 * Tests a migration that arrives at A. A gave the domain to B, where generation 2 (its second stay on a host) began,
 * and has had a copy since then.
 */
describe("which source may write to the copy on this host", () => {
  const toC = next(toB, { to: "C" });
  const toB4 = next(toC, { to: "B" });
  const adopted = next(toB4, { kind: "adopted", generation: 7, to: "C" });
  const onwards = next(toC, { to: "M" });
  const byMallory = next(toB, { from: "M", to: "M" });
  const adoptedByMallory = next(toB, { kind: "adopted", generation: 50, to: "M" });
  const repaired = { owner: NOBODY, generation: 2 };

  function arrivalDoubt(
    shown: readonly Certificate[],
    facts: Partial<ArrivalFacts> & { source: ArrivalFacts["source"] },
  ): string | undefined {
    const recorded = { owner: "B", generation: 2 };
    const here = { domain: "d", self: "A", recorded, known: [signed(toB)], ...facts };
    return unprovedArrival(
      shown.map((certificate) => signed(certificate)),
      here,
      crypto,
    );
  }

  it.each<[string, readonly Certificate[], Parameters<typeof arrivalDoubt>[1]]>([
    ["it is the last owner known here", [], { source: { owner: "B", generation: 9 } }],
    ["it got the VM from the last owner known here", [toB, toC], { source: { owner: "C", generation: 3 } }],
    [
      "it got the VM from the last owner known here, but lacks older certificates",
      [toC],
      { source: { owner: "C", generation: 3 }, known: [] },
    ],
    [
      "it adopted the VM and had had it before",
      [toB, toC, toB4, adopted],
      { source: { owner: "C", generation: 7 } },
    ],
    [
      "this host's journal was repaired, but this host signed the VM away",
      [toB, toC],
      { source: { owner: "C", generation: 3 }, recorded: repaired, known: [] },
    ],
    [
      "this host's journal is lost, but this host signed the VM away",
      [toB, toC],
      { source: { owner: "C", generation: 3 }, recorded: undefined, known: [] },
    ],
  ])("a source may write to this host's copy if %s", (_, shown, facts) => {
    expect(arrivalDoubt(shown, facts)).toBeUndefined();
  });

  const mallory = (generation: number) => ({ source: { owner: "M", generation } });
  it.each<[string, readonly Certificate[], RegExp, Parameters<typeof arrivalDoubt>[1]]>([
    ["it shows no certificate", [], /no certificate/, mallory(50)],
    ["it gave the VM to itself", [toB, byMallory], /M gave the VM away, but B had it/, mallory(3)],
    ["it adopted a VM that it never had", [toB, adoptedByMallory], /never had the VM/, mallory(50)],
    [
      "its chain ends before its generation",
      [toB, toC],
      /end with generation 3/,
      { source: { owner: "C", generation: 9 } },
    ],
    [
      "neither a record nor a signature of this host names an owner",
      [toC],
      /no record/,
      {
        source: { owner: "C", generation: 3 },
        recorded: undefined,
        known: [],
      },
    ],
    [
      "this host knows that the VM went to another host in that generation",
      [toB, toC, onwards],
      /generation 3 went to B, not to C/,
      { ...mallory(4), recorded: { owner: "B", generation: 3 } },
    ],
  ])("a source may not write to this host's copy if %s", (_, shown, reason, facts) => {
    expect(arrivalDoubt(shown, facts)).toMatch(reason);
  });
});
