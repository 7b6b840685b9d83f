import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { HypervisorError } from "../../../../node/hypervisors/errors.ts";
import type { IncomingMemory } from "../../../../node/hypervisors/hypervisor.ts";
import { frameHead } from "../../../../node/hypervisors/stream-frames.ts";
import { incomingXen } from "../../../../node/hypervisors/xen/incoming-memory.ts";
import { xlStreamHead } from "../../../../node/hypervisors/xen/xl-stream.ts";
import { StandInXl } from "./stand-in-xl.ts";
import { xlStream } from "./xl-streams.ts";

const CONFIG = '{"c_info":{"name":"web"}}';
const STREAM = xlStream({ passes: [[[0, 1, 2]], [[1]]], config: CONFIG });
const OWN_CONFIG = 'name = "web"\n';
/**
 * What xl must receive: the stream, but with this host's own configuration in place of the one that the source has
 * sent.
 */
const TAKEN = Buffer.concat([xlStreamHead(OWN_CONFIG), STREAM.subarray(STREAM.indexOf("LibxlFmt"))]);

function framed(...parts: (Buffer | "whole" | "again")[]): Buffer {
  return Buffer.concat(
    parts.map((part) =>
      typeof part === "string" ? frameHead(part) : Buffer.concat([frameHead("data", part.length), part]),
    ),
  );
}

describe("when the memory of a Xen domain arrives", () => {
  let xl: StandInXl;
  let events: string[];
  let received: string[];
  let incoming: IncomingMemory;
  let refusal: string | undefined;

  beforeEach(async () => {
    xl = new StandInXl(TAKEN);
    events = [];
    received = [];
    refusal = undefined;
    const note = (what: string) => async (): Promise<void> => {
      events.push(what);
    };
    incoming = await incomingXen({
      xl: xl.command,
      logPath: xl.logPath,
      configure: (config) => {
        received.push(config.replace(/\0$/, ""));
        if (refusal !== undefined)
          throw new HypervisorError({ code: "HYPERVISOR_BAD_STREAM", reason: refusal });
        return OWN_CONFIG;
      },
      begun: () => void events.push("begun"),
      keep: note("keep"),
      forget: note("forget"),
      remove: note("remove"),
      discard: note("discard"),
      lastWords: async () => "",
    });
  });

  afterEach(async () => {
    await incoming.discard();
    expect(xl.running()).toEqual([]);
    xl.remove();
  });

  it("an arriving Xen domain is complete when xl says so, and xl is ended before it does more", async () => {
    const bytes = framed(STREAM.subarray(0, 1000), STREAM.subarray(1000), "whole");
    for (let at = 0; at < bytes.length; at += 700) {
      const piece = Buffer.from(bytes.subarray(at, at + 700));
      await incoming.write(piece);
      // The pipeline uses its buffer again.
      piece.fill(0xff);
    }
    await incoming.loaded(bytes.length);
    expect(xl.running()).toEqual([]);
    expect(xl.noted("taken").equals(TAKEN)).toBe(true);
    expect(xl.noted("tidied").length).toBe(0);
    expect(received).toEqual([CONFIG]);
    expect(events).toEqual(["keep"]);
  });

  it.each([1, 47, 49, 70, 90])(
    "xl gets this host's configuration of an arriving domain, not the peer's, from pieces of %i bytes",
    async (size) => {
      const pieces: Buffer[] = [];
      for (let at = 0; at < STREAM.length; at += size) pieces.push(STREAM.subarray(at, at + size));
      const bytes = framed(...pieces, "whole");
      await incoming.write(bytes);
      await incoming.loaded(bytes.length);
      expect(xl.noted("taken").equals(TAKEN)).toBe(true);
    },
  );

  it("a memory stream that begins again is given to a new xl", async () => {
    const bytes = framed(STREAM.subarray(0, 2000), "again", STREAM, "whole");
    await incoming.write(bytes);
    await incoming.loaded(bytes.length);
    expect(events).toEqual(["forget", "remove", "keep"]);
    expect(xl.noted("tidied").toString()).toBe("yes");
  });

  it("an arriving domain is looked for in Xen once for each xl that has created it, while its memory still comes", async () => {
    const pages = Array.from({ length: 1500 }, (_, page) => page);
    const long = xlStream({ passes: [[pages]], config: CONFIG });
    for (const _ of ["first", "second"]) {
      await incoming.write(framed(long.subarray(0, 1 << 20)));
      expect(events).toEqual([]);
      await incoming.write(framed(long.subarray(1 << 20, 3 << 20)));
      expect(events.splice(0)).toEqual(["begun"]);
      await incoming.write(framed("again"));
      expect(events.splice(0)).toEqual(["forget", "remove"]);
    }
  });

  it("a Xen domain that has arrived completely is removed again if another stream follows", async () => {
    const first = framed(STREAM, "whole");
    await incoming.write(first);
    await incoming.loaded(first.length);
    expect(events).toEqual(["keep"]);
    await incoming.write(framed("again", STREAM.subarray(0, 2000)));
    expect(events).toEqual(["keep", "forget", "remove"]);
  });

  it("a memory stream that ends too early leaves xl to clean up by itself", async () => {
    const bytes = framed(STREAM.subarray(0, 2000));
    await incoming.write(bytes);
    await expect(incoming.loaded(bytes.length)).rejects.toMatchObject({ code: "HYPERVISOR_BAD_STREAM" });
    expect(xl.noted("tidied").toString()).toBe("yes");
    expect(events).toEqual(["discard"]);
  });

  it("xl gets nothing of an arriving domain whose configuration is refused", async () => {
    refusal = "it wants the disk /dev/sda";
    const bytes = framed(STREAM, "whole");
    await incoming.write(bytes);
    await expect(incoming.loaded(bytes.length)).rejects.toThrow(/it wants the disk/);
    expect(xl.noted("taken").length).toBe(0);
    expect(events).toEqual(["discard"]);
  });

  it("a memory stream that does not come from xl is refused", async () => {
    const bytes = framed(Buffer.alloc(100_000, 0x5a));
    await incoming.write(bytes);
    await expect(incoming.loaded(bytes.length)).rejects.toMatchObject({ code: "HYPERVISOR_BAD_STREAM" });
    await expect(incoming.write(bytes)).rejects.toMatchObject({ code: "HYPERVISOR_BAD_STREAM" });
  });
});
