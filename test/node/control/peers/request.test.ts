import { afterEach, expect, it } from "vitest";
import { askHost } from "../../../../node/control/peers/request.ts";
import { Hosts } from "../../transport/hosts.ts";

const hosts = new Hosts();
afterEach(() => hosts.stop());

it("a question whose time is over leaves no channel open on the host that was asked", async () => {
  const [a, b] = [await hosts.start(), await hosts.start()];
  const limit = new AbortController();
  const ended = Promise.withResolvers<string>();
  await b.handle("/question/1", async (channel) => {
    try {
      for await (const _ of channel.frames()) limit.abort(new Error("the time is over"));
      ended.resolve("closed");
    } catch {
      ended.resolve("aborted");
    }
  });
  const links = { connect: () => a.dial(b.addresses()[0]!) };
  const asked = askHost(links, { host: b.self, protocol: "/question/1" }, "where?", limit.signal);
  await expect(asked).rejects.toThrow("the time is over");
  expect(await ended.promise).toBe("aborted");
});
