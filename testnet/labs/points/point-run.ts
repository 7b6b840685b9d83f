/** Takes points of a writer between two hosts, checks each on the disks of the copy's host, and breaks things at every step. */

import { mkdtemp, rm } from "node:fs/promises";
import { basename, join } from "node:path";
import { FAULT_POINTS, type FaultPoint } from "../../../node/errors/fault-points.ts";
import type { DaemonWatch, Site, SiteHost } from "./site.ts";
import { DOMAIN, type Writer } from "./writer.ts";

/** `afterwards`: the domain's host goes on, or is lost, so that the last whole point has to boot. */
export type Break = { step: FaultPoint; how: "kill" | "cut"; afterwards: "goes-on" | "lost" };
export type Tally = { points: number; frozen: number; breaks: number; boots: number };

const WHOLE = "destination-point-whole";
const HOLD = "stall:600000";

export function breaksOf({ quiesce }: { quiesce: boolean }): Break[] {
  const steps = (Object.keys(FAULT_POINTS) as FaultPoint[]).filter(
    (step) =>
      step.includes("-point-") &&
      step !== "source-point-exporting" &&
      (quiesce || step !== "source-point-frozen"),
  );
  return steps.flatMap((step) =>
    (["goes-on", "lost"] as const).flatMap((afterwards) =>
      (["kill", "cut"] as const).map((how) => ({ step, how, afterwards })),
    ),
  );
}

export function nameOf({ step, how, afterwards }: Break): string {
  return `${step}:${how}:${afterwards}`;
}

export class PointRun<Host extends SiteHost> {
  readonly tally: Tally = { points: 0, frozen: 0, breaks: 0, boots: 0 };
  readonly #writer: Writer<Host>;
  readonly #site: Site<Host>;
  readonly #quiesce: readonly string[];
  #owner: Host;
  #keeper: Host;
  /** How far the writer had come at the last point that was checked. */
  #steps = -1;
  /** Tells when the copy's host waits at its next whole point. */
  #held: DaemonWatch | undefined;

  constructor(writer: Writer<Host>, { quiesce }: { quiesce: boolean }) {
    this.#writer = writer;
    this.#site = writer.site;
    this.#quiesce = quiesce ? ["--quiesce"] : [];
    [this.#owner, this.#keeper] = writer.site.hosts;
  }

  /** Boots the domain. Its first copy travels in a file, and is checked like a point. */
  async begin(): Promise<void> {
    await this.#writer.create(this.#owner);
    await this.#writer.booted(this.#owner);
    const file = await this.#site.carry(this.#owner, this.#keeper, (path) =>
      this.#type(this.#owner, "export", DOMAIN, path, ...this.#quiesce),
    );
    await this.#type(this.#keeper, "import", file);
    await this.#checkCopy(async () => undefined);
    await this.#protect();
  }

  /** Waits for the next whole point, and checks it. The copy's host waits while its files are copied. */
  async point(): Promise<void> {
    const held = this.#held ?? (await this.#hold());
    this.#held = undefined;
    await held.fired(WHOLE);
    await this.#checkCopy(() => this.#keeper.call("arm-fault", { point: WHOLE, action: "release" }));
  }

  async break({ step, how, afterwards }: Break): Promise<void> {
    const site = this.#site;
    const host = step.startsWith("source-") ? this.#owner : this.#keeper;
    const watch = await site.watch(host);
    await host.call("arm-fault", { point: step, action: how === "kill" ? "kill" : HOLD });
    await watch.fired(step);
    if (how === "kill") await watch.died();
    else {
      await site.link("cut");
      await host.call("arm-fault", { point: step, action: "release" });
    }
    if (afterwards === "lost") await Promise.all([site.lose(this.#owner), this.#writer.end()]);
    await site.start(this.#keeper);
    await site.link("heal");
    if (afterwards === "lost") await this.#adopt();
    else await site.start(this.#owner);
    this.tally.breaks += 1;
    // A point that was taken before the break may still arrive. The one after it shows that the guest writes on.
    await this.point();
    await this.point();
  }

  /** Boots the last whole point. Then the lost host returns, and keeps the copy from now on. */
  async #adopt(): Promise<void> {
    await this.#type(this.#keeper, "recover", DOMAIN, "--adopt", "--reason", "its host was killed");
    [this.#owner, this.#keeper] = [this.#keeper, this.#owner];
    const { steps } = await this.#writer.booted(this.#owner);
    if (steps < this.#steps)
      throw new Error(`step ${steps} has booted, but a whole point had step ${this.#steps}`);
    this.#steps = steps - 1;
    this.tally.boots += 1;
    await this.#site.start(this.#keeper);
    await this.#site.until("the returning host gives the VM up", async () => {
      const { hostName } = await this.#keeper.call("show", { domain: DOMAIN });
      return hostName === this.#owner.name;
    });
    await this.#site.formed();
    await this.#protect();
  }

  async #protect(): Promise<void> {
    this.#held = await this.#hold();
    await this.#type(
      this.#owner,
      "protect",
      DOMAIN,
      "--on",
      this.#keeper.name,
      "--every",
      "10s",
      ...this.#quiesce,
    );
  }

  async #hold(): Promise<DaemonWatch> {
    const watch = await this.#site.watch(this.#keeper);
    await this.#keeper.call("arm-fault", { point: WHOLE, action: HOLD });
    return watch;
  }

  async #checkCopy(release: () => Promise<unknown>): Promise<void> {
    const copies = await this.#keeper.call("points", { domain: DOMAIN });
    const isFrozen =
      copies.find(({ hostName }) => hostName === this.#keeper.name)?.kept?.[0]?.isFrozen === true;
    const { vbdFiles = [] } = await this.#keeper.call("show", { domain: DOMAIN });
    const folder = await mkdtemp(join(this.#site.folder, "point-"));
    await this.#site.fetch(
      this.#keeper,
      vbdFiles.map(({ path }) => path),
      folder,
    );
    await release();
    const state = await this.#writer.check(vbdFiles.map(({ path }) => join(folder, basename(path))));
    if (state.steps <= this.#steps)
      throw new Error(
        `the guest does not write on: this point has step ${state.steps}, the last one ${this.#steps}`,
      );
    if (isFrozen && state.isClean !== true) throw new Error("a point counts as frozen, but needs a recovery");
    this.#steps = state.steps;
    this.tally.points += 1;
    if (isFrozen) this.tally.frozen += 1;
    await rm(folder, { recursive: true });
  }

  #type(host: Host, ...words: string[]): Promise<unknown> {
    return this.#site.type(host, words);
  }
}
