/** Tests OWNERSHIP.md §15.5: the chain of custody, from which anyone can check which host had the domain when. */

import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import {
  bitmapsDigest,
  CERTIFICATES_MAX,
  type Certificate,
  type CustodyCrypto,
  joined,
  merged,
  type SignedCertificate,
  verifyChain,
} from "../../protocol/custody.ts";
import { crypto, next, signatureOf } from "./certificates.ts";

function signed(certificate: Certificate, ...by: ("from" | "to")[]): SignedCertificate {
  return {
    certificate,
    ...(by.includes("from") ? { fromSignature: signatureOf(certificate.from, certificate) } : {}),
    ...(by.includes("to") ? { toSignature: signatureOf(certificate.to, certificate) } : {}),
  };
}

const first = next(undefined, { to: "B" });
const second = next(first, { to: "C" });
const third = next(second, { to: "A" });
const chain = [first, second, third].map((certificate) => signed(certificate, "from", "to"));

const SOUND = { problems: [], incomplete: [], gaps: [], cutOff: [] };

describe("chain of custody", () => {
  it("a chain of custody is sound if both hosts signed each certificate and each names its predecessor", () => {
    expect(verifyChain(chain, crypto)).toEqual(SOUND);
  });

  it("a chain of custody without its oldest certificates is still sound", () => {
    expect(verifyChain(chain.slice(1), crypto)).toEqual(SOUND);
  });

  it("a chain of custody may lack a receiving host's signature, and reports that generation as incomplete", () => {
    const open = chain.with(1, signed(second, "from"));
    expect(verifyChain(open, crypto)).toEqual({ ...SOUND, incomplete: [3] });
    const whole = joined(open[1]!, signed(second, "to"), crypto);
    expect(verifyChain(chain.with(1, whole!), crypto)).toEqual(SOUND);
  });

  it.each([
    ["the source has not signed", chain.with(1, signed(second, "to")), /has not signed/],
    ["a certificate is missing in the middle", chain.toSpliced(1, 1), /does not follow/],
    ["two certificates are in the wrong order", [chain[1]!, chain[0]!], /out of order/],
    [
      "another host signed in place of the source",
      chain.with(1, { ...chain[1]!, fromSignature: signatureOf("C", second) }),
      /not B's/,
    ],
    ["a field was changed", chain.with(2, { ...chain[2]!, certificate: { ...third, timeMs: 2 } }), /not C's/],
    [
      "a host gives away a VM that it did not have",
      [...chain, signed(next(third, { from: "B", to: "C" }), "from", "to")],
      /but A had it/,
    ],
    [
      "it contains certificates of two VMs",
      [...chain, signed(next(third, { domain: "e" }), "from", "to")],
      /another VM/,
    ],
    [
      "a generation is skipped",
      [...chain, signed(next(third, { generation: 9 }), "from", "to")],
      /out of order/,
    ],
    ["a signature is malformed", chain.with(0, { ...chain[0]!, toSignature: "zz" }), /not B's/],
  ])("a chain of custody is not sound if %s", (_, broken, problem) => {
    expect(verifyChain(broken, crypto).problems.join("; ")).toMatch(problem);
  });

  it("a certificate whose giver knew no earlier one is reported as a gap, not as a problem", () => {
    const ignorant = next(second, { from: "C", previous: "none" });
    const gapped = [...chain.slice(0, 2), signed(ignorant, "from", "to")];
    expect(verifyChain(gapped, crypto)).toEqual({ ...SOUND, gaps: [4] });
  });

  it("certificates that an adoption cut off are listed, if the adopter did not know them", () => {
    const adopted = next(first, { kind: "adopted", generation: 9, from: "B", to: "A", word: "C burnt down" });
    const onwards = next(adopted, { from: "A", to: "C" });
    const forked = [...chain, signed(adopted, "to"), signed(onwards, "from", "to")];
    expect(verifyChain(forked, crypto)).toEqual({ ...SOUND, cutOff: [3, 4] });
    const handedOver = next(first, { generation: 5, from: "A", to: "C" });
    expect(verifyChain([...chain, signed(handedOver, "from", "to")], crypto).problems).not.toEqual([]);
  });

  it("an adoption needs only the adopter's signature, may skip generations, and its reason cannot be changed", () => {
    const adopted = next(third, { kind: "adopted", generation: 9, from: "A", to: "B", word: "A burnt down" });
    expect(verifyChain([...chain, signed(adopted, "to")], crypto)).toEqual(SOUND);
    const reworded = { ...signed(adopted, "to"), certificate: { ...adopted, word: "nothing burnt" } };
    expect(verifyChain([...chain, reworded], crypto).problems).not.toEqual([]);
  });
});

describe("the longest chain that a host keeps", () => {
  /**
   * Makes a chain with as many certificates as a host keeps. `previousOf` chooses the certificate that each new one
   * names as its predecessor: always the last one, or always the first one. In the second case, each new certificate
   * cuts off all those between the first one and itself: their moves no longer count.
   */
  function long(previousOf: (chain: readonly Certificate[]) => Certificate): SignedCertificate[] {
    const all = [first];
    while (all.length < CERTIFICATES_MAX) {
      all.push(next(previousOf(all), { kind: "adopted", generation: all.length + 2, from: "B", to: "B" }));
    }
    return all.map((certificate) => ({ certificate, toSignature: "0".repeat(128) }));
  }
  it.each([
    ["an honest chain", long((all) => all.at(-1)!), 0],
    ["a chain made to be slow to check", long((all) => all[0]!), CERTIFICATES_MAX - 2],
  ])("checking a chain of custody hashes each certificate only once: %s", (_, shown, cut) => {
    let hashes = 0;
    const counting: CustodyCrypto = {
      hash: (bytes) => {
        hashes += 1;
        return crypto.hash(bytes);
      },
      verify: () => true,
    };
    expect(verifyChain(shown, counting).cutOff).toHaveLength(cut);
    expect(hashes).toBe(CERTIFICATES_MAX);
  });
});

describe("merging what two hosts know of one chain", () => {
  const known = [signed(first, "from", "to"), signed(second, "from")];

  it("merging chains of custody keeps the object of an unchanged certificate, so that it is not stored again", () => {
    const { chain } = merged(known, [signed(first, "to"), signed(second, "to")], { domain: "d", crypto });
    expect(chain.map((certificate) => known.includes(certificate))).toEqual([true, false]);
  });

  it("merging chains of custody brings together the certificates and signatures of both hosts", () => {
    const told = [signed(second, "to"), signed(third, "from", "to")];
    const both = merged(known, told, { domain: "d", crypto });
    expect(both.problems).toEqual([]);
    expect(both.chain.map(({ certificate }) => certificate.generation)).toEqual([2, 3, 4]);
    expect(verifyChain(both.chain, crypto)).toEqual(SOUND);
  });

  it.each([
    [
      "two certificates of the same generation",
      [signed({ ...second, timeMs: 7 }, "from", "to")],
      /two certificates/,
    ],
    ["a certificate of another VM", [signed({ ...third, domain: "e" }, "from", "to")], /another VM/],
    [
      "a certificate that follows none known here",
      [signed(next(third, { from: "A" }), "from", "to")],
      /does not follow/,
    ],
    ["a certificate that only the receiving host signed", [signed(third, "to")], /has not signed/],
  ])("merging chains of custody reports a problem with %s", (_, told, problem) => {
    expect(merged(known, told, { domain: "d", crypto }).problems.join("; ")).toMatch(problem);
  });
});

describe("digest of bitmaps", () => {
  it("two lists of bitmaps have different digests if their blocks differ or belong to different vbds", () => {
    const none = new BlockBitmap(8);
    const one = BlockBitmap.of(8, [3]);
    const digests = [[none, one], [one, none], [none, none], [one]].map((written) =>
      bitmapsDigest(written, crypto),
    );
    expect(new Set(digests).size).toBe(4);
    expect(bitmapsDigest([none, one.clone()], crypto)).toBe(digests[0]);
  });
});
