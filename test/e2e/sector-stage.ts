/**
 * Two real daemons for tests. Each test gets a running QEMU domain on `alpha`, with the small guest in a boot sector.
 */

import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, beforeEach, expect } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import {
  bootSector,
  HAS_ASSEMBLER,
  QEMU_EXECUTABLE,
  SECTOR_GUEST_MEMORY_BYTES,
  saidBy,
} from "../node/hypervisors/qemu/sector-guest.ts";

export const CAN_RUN_QEMU = QEMU_EXECUTABLE !== undefined && HAS_ASSEMBLER;
export const VBD_BYTES = 4 << 20;

export class SectorStage {
  #cluster: Cluster | undefined;
  #folder = "";
  #count = 0;
  /** The name of the present test's domain. */
  name = "";
  id = "";

  readonly #config: Record<string, unknown>;
  readonly #isBusy: boolean;

  private constructor(config: Record<string, unknown>, isBusy: boolean) {
    this.#config = config;
    this.#isBusy = isBusy;
  }

  /** Starts the hosts for the tests in a `describe`, which must call this. `config` applies to both hosts. */
  static use(config: Record<string, unknown> = {}, { isBusy = false } = {}): SectorStage {
    const stage = new SectorStage(config, isBusy);
    beforeAll(() => stage.#begin(), 180_000);
    afterAll(() => stage.#end());
    beforeEach(() => stage.#create());
    afterEach(({ task }) => stage.#clear({ hasFailed: task.result?.state === "fail" }));
    return stage;
  }

  get hosts(): readonly ClusterHost[] {
    return this.#cluster?.hosts ?? [];
  }

  get alpha(): ClusterHost {
    return this.#cluster!.host("alpha");
  }

  get beta(): ClusterHost {
    return this.#cluster!.host("beta");
  }

  /** A folder for the tests' files. It also has the image from which every domain is made. */
  get folder(): string {
    return this.#folder;
  }

  /** Waits until the guest has checked its disk and memory twice without finding an error. */
  async works(host: ClusterHost): Promise<void> {
    const log = join(host.runDir, this.id, "console.log");
    const before = await saidBy(log);
    await until(`the guest works on ${host.name}`, async () => {
      return (await saidBy(log)).rounds >= before.rounds + 2 ? true : undefined;
    });
    expect((await saidBy(log)).faults).toBe(0);
  }

  /** The domain's state according to `host`, or "unknown" if that host has not heard of the domain. */
  async stateOn(host: ClusterHost): Promise<string> {
    const rows = await host.call("list", {});
    return rows.find(({ id }) => id === this.id)?.state ?? "unknown";
  }

  async comesTo(host: ClusterHost, state: string): Promise<void> {
    await until(`${this.name} is ${state}, as ${host.name} says`, async () =>
      (await this.stateOn(host)) === state ? true : undefined,
    );
  }

  /** Waits until `host` itself reports that it runs the domain. */
  async runsOn(host: ClusterHost): Promise<void> {
    await until(`${this.name} runs on ${host.name}`, async () => {
      const row = (await host.call("list", {})).find(({ id }) => id === this.id);
      return row?.hostName === host.name && row.state === "running" ? true : undefined;
    });
  }

  /** Returns the id of the guest's process; undefined if the host has none. */
  guestOn(host: ClusterHost): number | undefined {
    return processesOf(join(host.runDir, this.id))[0];
  }

  vbdFile(host: ClusterHost): string {
    return join(host.dataDir, "vbds", this.id, "root.raw");
  }

  async #begin(): Promise<void> {
    this.#folder = await mkdtemp(join(tmpdir(), "sojourn-qemu-"));
    const image = Buffer.alloc(VBD_BYTES);
    (await bootSector({ isBusy: this.#isBusy })).copy(image);
    await writeFile(join(this.#folder, "image"), image);
    this.#cluster = await Cluster.start({
      names: ["alpha", "beta"],
      config: { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" }, ...this.#config },
    });
  }

  async #end(): Promise<void> {
    await this.#cluster?.stop();
    await rm(this.#folder, { recursive: true, force: true });
  }

  async #create(): Promise<void> {
    // An earlier test may have killed a daemon. Wait for it, because domains do not migrate to a host that is believed dead.
    await this.#cluster?.formed();
    this.name = `guest-${++this.#count}`;
    const { domain } = await this.alpha.call("create", {
      name: this.name,
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      vbds: [{ name: "root", image: join(this.#folder, "image") }],
      config: "{}",
    });
    this.id = domain;
    await this.works(this.alpha);
  }

  /**
   * Removes the domain after each test. After a failed test the guest stays, because its log may show the cause (see
   * last-words.ts).
   */
  async #clear({ hasFailed }: { hasFailed: boolean }): Promise<void> {
    await Promise.all(this.hosts.map((host) => host.start()));
    if (hasFailed) return;
    for (const host of this.hosts) await host.call("destroy", { domain: this.name }).catch(() => undefined);
  }
}
