import { describe, expect, it } from "vitest";
import { FramedIncomingMemory, type StreamTaker } from "../../../node/hypervisors/framed-memory.ts";
import { frameHead } from "../../../node/hypervisors/stream-frames.ts";
import { dataFrame } from "./data-frame.ts";

/**
 * Takes the place of a hypervisor that receives a domain. It builds the domain only when the test allows it. Like
 * QEMU, it fails if it is discarded meanwhile.
 */
class SlowTaker implements StreamTaker {
  readonly said: string[] = [];
  #building = Promise.withResolvers<void>();

  async pass(data: Uint8Array): Promise<void> {
    this.said.push(Buffer.from(data).toString());
  }

  async again(): Promise<void> {
    this.#building.reject(new Error("the hypervisor ended"));
    this.#building = Promise.withResolvers();
    this.said.push("again");
  }

  async finish(): Promise<void> {
    await this.#building.promise;
    this.said.push("built");
  }

  async discard(): Promise<void> {
    this.said.push("discarded");
  }

  isBuilt(): void {
    this.#building.resolve();
  }

  fails(): void {
    this.#building.reject(new Error("no such device"));
  }
}

const first = Buffer.concat([dataFrame(Buffer.from("first")), frameHead("whole")]);
const second = Buffer.concat([frameHead("again"), dataFrame(Buffer.from("second")), frameHead("whole")]);

describe("if a hypervisor's stream begins again after a complete one", () => {
  it("a second memory stream waits until the domain from the first one was built", async () => {
    const taker = new SlowTaker();
    const memory = new FramedIncomingMemory(taker);
    const given = memory.loaded(first.length);
    await memory.write(first);
    const written = memory.write(second);
    await new Promise((resolve) => setImmediate(resolve));
    expect(taker.said).toEqual(["first"]);
    taker.isBuilt();
    await given;
    await written;
    taker.isBuilt();
    await memory.loaded(first.length + second.length);
    expect(taker.said).toEqual(["first", "built", "again", "second", "built"]);
  });

  it("the VM is kept if one write brings the end of an undone freeze and the next stream", async () => {
    const taker = new SlowTaker();
    taker.isBuilt();
    const memory = new FramedIncomingMemory(taker);
    const refused = expect(memory.loaded(first.length)).rejects.toThrow("longer than announced");
    await memory.write(Buffer.concat([first, second]));
    await refused;
    taker.isBuilt();
    await memory.loaded(first.length + second.length);
    expect(taker.said).toEqual(["first", "again", "second", "built"]);
  });

  it("a second memory stream is refused if the domain from the first one could not be built", async () => {
    const taker = new SlowTaker();
    const memory = new FramedIncomingMemory(taker);
    const given = memory.loaded(first.length);
    given.catch(() => undefined);
    await memory.write(first);
    const written = memory.write(second);
    taker.fails();
    await expect(given).rejects.toThrow("no such device");
    await written;
    await expect(memory.loaded(first.length + second.length)).rejects.toThrow("no such device");
    expect(taker.said).toEqual(["first", "discarded"]);
  });
});
