import { describe, expect, it } from "vitest";
import { BANNER, RECEIVED, ReceiverWords } from "../../../../node/hypervisors/xen/xl-handshake.ts";

describe("when an xl that receives a domain reports its progress", () => {
  it("xl's reports that it is ready and has the domain are understood, even octet by octet", () => {
    const words = new ReceiverWords();
    const seen: string[] = [];
    for (const byte of Buffer.from(BANNER + RECEIVED)) {
      words.push(Buffer.from([byte]));
      const now = `${words.isReady} ${words.hasReceived}`;
      if (seen.at(-1) !== now) seen.push(now);
    }
    expect(seen).toEqual(["false false", "true false", "true true"]);
  });

  it.each([
    "Loading new save file",
    `${BANNER}domain received, ready to fail\0`,
    `${BANNER}${RECEIVED}my copy unpause results are as follows\0`,
  ])("a text that xl never reports at this point is refused: %j", (said) => {
    expect(() => new ReceiverWords().push(Buffer.from(said))).toThrow(/xl says/);
  });
});
