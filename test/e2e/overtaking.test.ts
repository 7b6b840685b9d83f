/**
 * Tests commands for a guest that does not react to its power button. `stop` then waits for minutes, and no stronger
 * command may wait behind it.
 */

import { once } from "node:events";
import { text } from "node:stream/consumers";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { Api, ApiMethod } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { spawnSojourn } from "../node/cli/run-sojourn.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";

let cluster: Cluster;
let alpha: ClusterHost;

describe.skipIf(QEMU_EXECUTABLE === undefined)("while `stop` waits for a guest that ignores it", () => {
  beforeAll(async () => {
    cluster = await Cluster.start({
      names: ["alpha", "beta"],
      config: { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } },
    });
    alpha = cluster.host("alpha");
    // The guest finds nothing to boot.
    await alpha.call("create", {
      name: "web",
      hypervisor: "qemu",
      memoryBytes: 64 << 20,
      config: "{}",
      vbds: [{ name: "root", sizeBytes: 8 << 20 }],
    });
  });
  afterAll(() => cluster?.stop());

  /** Waits until the domain is being shut down. */
  function isStopping(): Promise<true> {
    return until("the shutdown has begun", async () => {
      const error = await codeOf("plan", { domain: "web" });
      return error === "DOMAIN_STOPPING" ? true : undefined;
    });
  }

  /** Calls a method that must fail, and returns the code of its error. */
  function codeOf<M extends ApiMethod>(method: M, params: Api[M]["params"]): Promise<string | undefined> {
    return alpha.call(method, params).then(
      () => undefined,
      ({ code }: { code: string }) => code,
    );
  }

  test("Ctrl-C says that the shutdown goes on, and what ends the guest at once", async () => {
    const stop = spawnSojourn(["stop", "web"], { socketPath: alpha.socketPath });
    const said = text(stop.stderr);
    await isStopping();
    stop.kill("SIGINT");
    expect(await once(stop, "exit")).toEqual([130, null]);
    expect(await said).toMatch(/web is still being shut down.*`sojourn destroy web` ends it at once/);
    expect(await codeOf("plan", { domain: "web" })).toBe("DOMAIN_STOPPING");
  });

  test("other commands are refused at once, and `destroy` ends the guest and the waiting commands", async () => {
    for (const refused of [
      codeOf("resize", { domain: "web", vbd: "root", sizeBytes: 16 << 20 }),
      codeOf("migrate", { domain: "web", to: "beta" }),
      codeOf("release", { domain: "web" }),
      codeOf("purge", { domain: "web", onlyCopy: true }),
    ])
      expect(await refused).toBe("DOMAIN_STOPPING");
    expect(await alpha.call("destroy", { domain: "web" })).toMatchObject({ state: "shutoff" });
    expect((await alpha.call("show", { domain: "web" })).state).toBe("shutoff");
  });

  test("a second `stop` waits for the same shutdown, and then `undrain` does not start the domain", async () => {
    await alpha.call("start", { domain: "web" });
    const noted = (count: number): Promise<true> =>
      until(`the notes for \`undrain\` have ${count} VMs`, async () =>
        (await alpha.call("drained", {})).length === count ? true : undefined,
      );
    const byDrain = codeOf("stop", { domain: "web", drain: true });
    await noted(1);
    const byUser = codeOf("stop", { domain: "web" });
    await noted(0);
    await alpha.call("destroy", { domain: "web" });
    expect([await byDrain, await byUser]).toEqual(["DOMAIN_DESTROYED", "DOMAIN_DESTROYED"]);
  });

  test("if its QEMU is killed, `stop` fails, and does not blame the guest", async () => {
    await alpha.call("start", { domain: "web" });
    const { guest } = await alpha.call("show", { domain: "web" });
    const failure = alpha.call("stop", { domain: "web" }).catch((error: unknown) => error);
    await isStopping();
    process.kill(guest?.pid as number, "SIGKILL");
    expect(await failure).toMatchObject({ message: expect.not.stringContaining("power button") });
    await alpha.call("destroy", { domain: "web" });
  });

  test("`destroy` ends a guest whose QEMU hangs while another command waits for it", async () => {
    await alpha.call("start", { domain: "web" });
    const { guest } = await alpha.call("show", { domain: "web" });
    const pid = guest?.pid as number;
    process.kill(pid, "SIGSTOP");
    const stopped = codeOf("resize", { domain: "web", vbd: "root", sizeBytes: 16 << 20 });
    expect(await alpha.call("destroy", { domain: "web" })).toMatchObject({ state: "shutoff" });
    expect(() => process.kill(pid, 0)).toThrow("ESRCH");
    await stopped;
  });
});
