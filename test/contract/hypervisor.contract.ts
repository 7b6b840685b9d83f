/**
 * The tests that every hypervisor adapter must pass, because migrations depend on this behaviour. An adapter's test
 * calls `describeHypervisor` with a function that makes two hosts with access to the same disks.
 */

import { afterEach, beforeEach, describe, expect, it } from "vitest";
import type {
  DomainSpec,
  Hypervisor,
  IncomingMemory,
  OutgoingMemory,
} from "../../node/hypervisors/hypervisor.ts";

/** As in a daemon, the hypervisor may send the changes of pages. */
const WITH_CACHE = { cacheBytesMax: 256 << 20 };

export type HypervisorFixture = {
  /** A domain that can run on either host. Both hosts see the same contents on its disks. */
  spec: DomainSpec;
  /**
   * Creates a hypervisor adapter on the source or the target. A second call for the same host creates another
   * adapter, as a restarted daemon does.
   */
  open(host: "source" | "target"): Hypervisor;
  /** Resolves when the running guest has done some I/O after this call. */
  works(hypervisor: Hypervisor): Promise<void>;
  /** How many requests have reached the disks. */
  requests(): number;
  /** Makes the guest check its whole disk and memory. Returns the errors that it finds. */
  faults(hypervisor: Hypervisor): Promise<string[]>;
  /** Kills the domain's process, as the kernel does when there is no memory left. */
  kill(hypervisor: Hypervisor): Promise<void>;
  /** What can happen to a running guest of this kind, by name. Each resolves with something that can be compared. */
  incidents: Readonly<Record<string, (hypervisor: Hypervisor) => Promise<unknown>>>;
  close(): Promise<void>;
};

type Move = { outgoing: OutgoingMemory; incoming: IncomingMemory; pumped: Promise<void> };

export function describeHypervisor(name: string, makeFixture: () => Promise<HypervisorFixture>): void {
  describe(`every hypervisor adapter must pass this: ${name}`, () => {
    let fixture: HypervisorFixture;
    let source: Hypervisor;
    let target: Hypervisor;
    let id: string;

    beforeEach(async () => {
      fixture = await makeFixture();
      source = fixture.open("source");
      target = fixture.open("target");
      id = fixture.spec.id;
    });

    afterEach(async () => {
      await source.destroy(id);
      await target.destroy(id);
      await fixture.close();
    });

    async function startWorking(): Promise<void> {
      await source.start(fixture.spec);
      await fixture.works(source);
    }

    async function begin(): Promise<Move> {
      const incoming = await target.migrateIn(fixture.spec);
      const outgoing = await source.migrateOut(id, WITH_CACHE);
      return { outgoing, incoming, pumped: pump(outgoing, incoming) };
    }

    /** Migrates the domain, but does not resume it at the target. The test has to do that. */
    async function move(): Promise<Move> {
      const begun = await begin();
      await freezeWhenReady(begun.outgoing);
      await begun.incoming.loaded(await begun.outgoing.ended());
      return begun;
    }

    /**
     * Waits until the guest works and the hypervisor reports it as running. During a migration, the hypervisor may
     * stop a guest that writes nothing for a moment: see `isStopped` of `OutgoingMemory`.
     */
    async function runsOn(): Promise<void> {
      await fixture.works(source);
      await expect.poll(async () => (await source.status(id)).state, { timeout: 60_000 }).toBe("running");
    }

    async function finish({ outgoing, pumped }: Move): Promise<void> {
      await outgoing.cancel();
      await pumped;
    }

    /** Completes the migration, and checks that the guest works at the target without an error. */
    async function runsAtTarget(moved: Move): Promise<void> {
      await target.resume(id);
      await finish(moved);
      await source.destroy(id);
      await fixture.works(target);
      expect(await fixture.faults(target)).toEqual([]);
    }

    it("a domain that was never started is shut off and cannot be suspended", async () => {
      expect(await source.status(id)).toEqual({ state: "shutoff" });
      await expect(source.suspend(id)).rejects.toMatchObject({ code: "HYPERVISOR_NO_SUCH_DOMAIN" });
    });

    it("a started domain runs, and finds no error on its disk or in its memory", async () => {
      await startWorking();
      expect(await source.status(id)).toEqual({ state: "running" });
      expect(await fixture.faults(source)).toEqual([]);
    });

    it("starting a running domain fails, and the domain keeps running", async () => {
      await startWorking();
      await expect(source.start(fixture.spec)).rejects.toMatchObject({ code: "HYPERVISOR_DOMAIN_EXISTS" });
      await fixture.works(source);
    });

    it("a suspended domain does no I/O, and continues after a resume", async () => {
      await startWorking();
      await source.suspend(id);
      expect(await source.status(id)).toEqual({ state: "suspended" });
      const before = fixture.requests();
      // Ask for the status 50 times. Each answer takes a round trip to the domain's process, so a guest that still
      // ran would do I/O in this time.
      for (let i = 0; i < 50; i++) await source.status(id);
      expect(fixture.requests()).toBe(before);
      await source.resume(id);
      await fixture.works(source);
      expect(await fixture.faults(source)).toEqual([]);
    });

    it("suspending or resuming a domain twice has the same effect as once", async () => {
      await startWorking();
      await source.suspend(id);
      await source.suspend(id);
      await source.resume(id);
      await source.resume(id);
      await fixture.works(source);
    });

    it("a domain can be shut down", async () => {
      await startWorking();
      await source.shutdown(id);
      expect(await source.status(id)).toEqual({ state: "shutoff" });
    });

    it("a domain can be destroyed at once, and destroying it again is no error", async () => {
      await startWorking();
      await source.destroy(id);
      expect(await source.status(id)).toEqual({ state: "shutoff" });
      await source.destroy(id);
    });

    it("a destroyed domain can be started again", async () => {
      await startWorking();
      await source.destroy(id);
      await startWorking();
      expect(await fixture.faults(source)).toEqual([]);
    });

    it("a restarted daemon finds its running domain again", async () => {
      await startWorking();
      const again = fixture.open("source");
      expect(await again.status(id)).toEqual({ state: "running" });
      await again.suspend(id);
      expect(await source.status(id)).toEqual({ state: "suspended" });
      await again.resume(id);
      await fixture.works(again);
    });

    it("a domain whose process was killed counts as crashed, and can be started again", async () => {
      await startWorking();
      await fixture.kill(source);
      expect((await source.status(id)).state).toBe("crashed");
      await source.destroy(id);
      await startWorking();
    });

    it("a running domain can be migrated, and finds no error at the target", async () => {
      await startWorking();
      const moved = await move();
      expect(await target.status(id)).toEqual({ state: "suspended" });
      expect((await source.status(id)).state).toBe("suspended");
      await runsAtTarget(moved);
    });

    it("a domain can be migrated to the target and back", async () => {
      await startWorking();
      for (let i = 0; i < 2; i++) {
        const moved = await move();
        await target.resume(id);
        await finish(moved);
        await source.destroy(id);
        await fixture.works(target);
        [source, target] = [target, source];
      }
      expect(await fixture.faults(source)).toEqual([]);
    });

    /** Lets everything happen to the running domain that can, then shuts it down and starts it again. */
    async function live(hypervisor: Hypervisor): Promise<unknown[]> {
      const seen: unknown[] = [];
      for (const [name, happen] of Object.entries(fixture.incidents)) {
        const result = await happen(hypervisor);
        await fixture.works(hypervisor);
        seen.push({ name, result, ...(await hypervisor.status(id)) });
      }
      seen.push(await fixture.faults(hypervisor));
      await hypervisor.shutdown(id);
      seen.push(await hypervisor.status(id));
      await hypervisor.start(fixture.spec);
      await fixture.works(hypervisor);
      return [...seen, await hypervisor.status(id)];
    }

    it("a domain that was moved lives on like one that never moved, and can be moved again", async () => {
      const moveOn = async (): Promise<void> => {
        const moved = await move();
        await target.resume(id);
        await finish(moved);
        await source.destroy(id);
        [source, target] = [target, source];
      };
      await startWorking();
      const unmoved = await live(source);
      await moveOn();
      expect(await live(source)).toEqual(unmoved);
      await moveOn();
      await fixture.works(source);
      expect(await fixture.faults(source)).toEqual([]);
    });

    it("neither side does any I/O between the freeze and the resume", async () => {
      await startWorking();
      const { outgoing, incoming, pumped } = await begin();
      await freezeWhenReady(outgoing);
      const before = fixture.requests();
      await incoming.loaded(await outgoing.ended());
      for (let i = 0; i < 50; i++) {
        await source.status(id);
        await target.status(id);
      }
      expect(fixture.requests()).toBe(before);
      await finish({ outgoing, incoming, pumped });
    });

    it("a received domain that waits for its resume is kept when the daemon restarts", async () => {
      await startWorking();
      const moved = await move();
      await finish(moved);
      await source.destroy(id);
      const again = fixture.open("target");
      expect(await again.status(id)).toEqual({ state: "suspended" });
      await again.resume(id);
      await fixture.works(again);
      expect(await fixture.faults(again)).toEqual([]);
    });

    it("a received domain that was made ready still waits for its resume, also when the daemon restarts", async () => {
      await startWorking();
      const moved = await move();
      await target.makeReady?.(id, Promise.resolve());
      expect((await target.status(id)).state).toBe("suspended");
      await finish(moved);
      await source.destroy(id);
      const again = fixture.open("target");
      await again.resume(id);
      await fixture.works(again);
      expect(await fixture.faults(again)).toEqual([]);
    });

    it("after a thaw the domain runs on at the source, and can be frozen and migrated later in the same stream", async () => {
      await startWorking();
      const { outgoing, incoming, pumped } = await begin();
      await freezeWhenReady(outgoing);
      const first = await outgoing.ended();
      await outgoing.thaw();
      await runsOn();
      await outgoing.freeze();
      const second = await outgoing.ended();
      expect(second).toBeGreaterThan(first);
      await incoming.loaded(second);
      await runsAtTarget({ outgoing, incoming, pumped });
    });

    it("after a thaw during the freeze the domain runs on, and can be frozen and migrated later", async () => {
      await startWorking();
      const { outgoing, incoming, pumped } = await begin();
      const frozen = outgoing.freeze();
      frozen.catch(() => {});
      await outgoing.thaw();
      await runsOn();
      await freezeWhenReady(outgoing);
      await incoming.loaded(await outgoing.ended());
      await runsAtTarget({ outgoing, incoming, pumped });
    });

    it("a thaw does not wait for a reader that has stopped in the first pass", async () => {
      await startWorking();
      const outgoing = await source.migrateOut(id, WITH_CACHE);
      outgoing.freeze().catch(() => {});
      await outgoing.thaw();
      await runsOn();
      const incoming = await target.migrateIn(fixture.spec);
      const pumped = pump(outgoing, incoming);
      await freezeWhenReady(outgoing);
      await incoming.loaded(await outgoing.ended());
      await runsAtTarget({ outgoing, incoming, pumped });
    });

    it("the target accepts more memory if the source was thawed after all memory had been loaded", async () => {
      await startWorking();
      const { outgoing, incoming, pumped } = await begin();
      await freezeWhenReady(outgoing);
      await incoming.loaded(await outgoing.ended());
      await outgoing.thaw();
      await fixture.works(source);
      await outgoing.freeze();
      await incoming.loaded(await outgoing.ended());
      await runsAtTarget({ outgoing, incoming, pumped });
    });

    it("the target accepts more memory even if the source was frozen twice before any data arrived", async () => {
      await startWorking();
      const outgoing = await source.migrateOut(id, WITH_CACHE);
      const kept: Uint8Array[] = [];
      const pumped = (async () => {
        for await (const chunk of outgoing.stream) kept.push(Uint8Array.from(chunk));
      })();
      await freezeWhenReady(outgoing);
      const first = await outgoing.ended();
      await outgoing.thaw();
      await runsOn();
      await outgoing.freeze();
      const second = await outgoing.ended();
      // Only now does the target read the stream. By this time, the source has frozen the domain, resumed it, and
      // frozen it again. The same happens on a slow link, if the source gives up its first attempt before any data
      // has arrived.
      const incoming = await target.migrateIn(fixture.spec);
      incoming.loaded(first).catch(() => undefined);
      for (const chunk of kept) await incoming.write(chunk);
      await incoming.loaded(second);
      await runsAtTarget({ outgoing, incoming, pumped });
    });

    it("if a migration is cancelled before the freeze, the domain keeps running at the source", async () => {
      await startWorking();
      const begun = await begin();
      await converged(begun.outgoing);
      await finish(begun);
      await begun.incoming.discard();
      await begun.incoming.discard();
      expect((await target.status(id)).state).toBe("shutoff");
      await fixture.works(source);
      expect(await fixture.faults(source)).toEqual([]);
    });

    it("if a migration is cancelled after the freeze, the domain stays suspended and can be resumed", async () => {
      await startWorking();
      const begun = await begin();
      await freezeWhenReady(begun.outgoing);
      await finish(begun);
      await begun.incoming.discard();
      expect((await source.status(id)).state).toBe("suspended");
      await source.resume(id);
      await fixture.works(source);
      expect(await fixture.faults(source)).toEqual([]);
    });

    it("a suspended domain can be migrated, and stays suspended if the migration is cancelled", async () => {
      if (!source.movesPaused) return;
      await startWorking();
      await source.suspend(id);
      const cancelled = await begin();
      await converged(cancelled.outgoing);
      await finish(cancelled);
      await cancelled.incoming.discard();
      expect((await source.status(id)).state).toBe("suspended");

      const { outgoing, incoming, pumped } = await begin();
      await freezeWhenReady(outgoing);
      await incoming.loaded(await outgoing.ended());
      await finish({ outgoing, incoming, pumped });
      expect([(await source.status(id)).state, (await target.status(id)).state]).toEqual([
        "suspended",
        "suspended",
      ]);
      await source.destroy(id);
      await target.resume(id);
      await fixture.works(target);
      expect(await fixture.faults(target)).toEqual([]);
    });

    it("a pause during the memory stream is known at the freeze, and outlasts a cancel", async () => {
      if (!source.movesPaused) return;
      await startWorking();
      const begun = await begin();
      await converged(begun.outgoing);
      // The hypervisor may stop an idle guest by itself for a moment, and `suspend` does nothing then.
      const isPaused = async (): Promise<unknown> =>
        (await source.isPaused(id)) || begun.outgoing.isPaused?.();
      await expect.poll(() => source.suspend(id).then(isPaused)).toBe(true);
      await freezeWhenReady(begun.outgoing);
      expect(begun.outgoing.isPaused?.()).toBe(true);
      await begun.outgoing.cancel({ mayRun: true });
      await begun.pumped;
      await begun.incoming.discard();
      expect((await source.status(id)).state).toBe("suspended");
    });

    it("a domain can be migrated after a cancelled attempt", async () => {
      await startWorking();
      const begun = await begin();
      await finish(begun);
      await begun.incoming.discard();
      const moved = await move();
      await runsAtTarget(moved);
    });

    it("a domain keeps running if the reader of its memory stream disappears", async () => {
      await startWorking();
      const outgoing = await source.migrateOut(id, WITH_CACHE);
      for await (const _ of outgoing.stream) break;
      await outgoing.cancel();
      await fixture.works(source);
      const again = await source.migrateOut(id, WITH_CACHE);
      await again.cancel();
    });

    it("a truncated memory stream is refused", async () => {
      await startWorking();
      const incoming = await target.migrateIn(fixture.spec);
      const outgoing = await source.migrateOut(id, WITH_CACHE);
      const kept: Uint8Array[] = [];
      const pumped = (async () => {
        for await (const chunk of outgoing.stream) kept.push(Uint8Array.from(chunk));
      })();
      await freezeWhenReady(outgoing);
      const whole = Buffer.concat([...kept]).length;
      const totalBytes = await outgoing.ended();
      expect(totalBytes).toBeGreaterThanOrEqual(whole);
      const truncated = Buffer.concat(kept).subarray(0, totalBytes - 1);
      await incoming.write(truncated);
      await expect(incoming.loaded(truncated.length)).rejects.toMatchObject({
        code: "HYPERVISOR_BAD_STREAM",
      });
      expect((await target.status(id)).state).not.toBe("suspended");
      await expect(target.resume(id)).rejects.toThrow();
      await incoming.discard();
      await outgoing.cancel();
      await pumped;
    });

    it("a memory stream of an unknown kind is refused", async () => {
      const incoming = await target.migrateIn(fixture.spec);
      const noise = Buffer.alloc(100_000, 0x5a);
      await incoming.write(noise);
      await expect(incoming.loaded(noise.length)).rejects.toMatchObject({ code: "HYPERVISOR_BAD_STREAM" });
      await incoming.discard();
      expect((await target.status(id)).state).toBe("shutoff");
    });
  });
}

async function pump(outgoing: OutgoingMemory, incoming: IncomingMemory): Promise<void> {
  for await (const chunk of outgoing.stream) {
    // Ignore errors of a target that was discarded. The test is about the source.
    await incoming.write(chunk).catch(() => {});
  }
}

async function freezeWhenReady(outgoing: OutgoingMemory): Promise<void> {
  await converged(outgoing);
  await outgoing.freeze();
}

function converged(outgoing: OutgoingMemory): Promise<void> {
  return new Promise((resolve) => {
    outgoing.onPass((round) => {
      if (round.converged) resolve();
    });
  });
}
