/** Builds this host's parts for rolling maintenance. */

import { join } from "node:path";
import type { Objection } from "../../../protocol/maintain/records.ts";
import { holdsLock, isGoingDown, isOverdue, stoppedBy, validOrder } from "../../../protocol/maintain/runs.ts";
import type { NodeConfig } from "../../config/config.ts";
import { hooksFolder } from "../../config/hooks-folder.ts";
import type { Clock } from "../../system/clock.ts";
import { DoctorCheck } from "./doctor-check.ts";
import { HostMachine } from "./host-machine.ts";
import { MaintainLink, type MaintainLinkDeps } from "./maintain-link.ts";
import { Orders } from "./orders.ts";
import type { RecordStore } from "./record-store.ts";
import { runningGuests } from "./running-guests.ts";
import { TurnDriver } from "./turn-driver.ts";
import type { TurnWork } from "./turn-work.ts";

type HostMaintainDeps = Omit<MaintainLinkDeps, "dataDir"> & { clock: Clock };

export class HostMaintain {
  readonly link: MaintainLink;
  readonly store: RecordStore;
  readonly orders: Orders;
  readonly machine: HostMachine;
  readonly doctor: DoctorCheck;
  readonly wallMs: () => number;
  readonly #deps: HostMaintainDeps;
  readonly #config: NodeConfig;
  #driver: TurnDriver | undefined;

  constructor(deps: HostMaintainDeps, config: NodeConfig) {
    const { dataDir, name: hostName } = config;
    const folder = join(dataDir, "maintain");
    this.#deps = deps;
    this.#config = config;
    this.wallMs = () => deps.clock.wallMs();
    this.link = new MaintainLink({ ...deps, dataDir });
    this.store = this.link.store;
    this.orders = new Orders({ self: deps.identity.hostId, store: this.store, nameOf: this.#nameOf });
    this.machine = new HostMachine({ folder, hooksFolder: hooksFolder(config), hostName });
    this.doctor = new DoctorCheck({ folder, dataDir, socketPath: config.api.socketPath });
  }

  /** Call this before the network starts. `onRecord` is called when the record of a run changes. */
  serve(
    objectionsTo: (host: string) => Promise<readonly Objection[]>,
    onRecord: () => void = () => undefined,
  ): Promise<void> {
    const onChange = (): void => {
      this.#driver?.wake();
      onRecord();
    };
    return this.link.serve({ objectionsTo, onChange });
  }

  /** Continues this host's turn, if it has one. Call this when the daemon answers commands. */
  start(work: TurnWork): void {
    const { identity, log } = this.#deps;
    const { store, orders, machine, wallMs } = this;
    this.#driver = new TurnDriver({
      ...{ self: identity.hostId, store, orders, work, machine, log, wallMs },
      nameOf: this.#nameOf,
      sleep: (ms) => new Promise((resolve) => setTimeout(resolve, ms).unref()),
      random: Math.random,
    });
    void this.#driver.run();
  }

  stop(): Promise<void> {
    this.#driver?.stop();
    return this.link.stop();
  }

  /** Whether the host runs its hook, or has yet to reboot. */
  isGoingDown(host: string): boolean {
    const { turn } = this.store.of(host);
    const isOwnReboot = host === this.#deps.identity.hostId && turn?.step === "rebooting";
    return isOwnReboot ? turn.bootId === this.machine.bootId() : isGoingDown(turn);
  }

  /** Whether it is the host's turn in a run that has not stopped. Its silence is then no sign that it is lost. */
  isExpectedBack(host: string): boolean {
    const { turn } = this.store.of(host);
    if (turn === undefined || !holdsLock(turn)) return false;
    const { records } = this.store;
    const order = validOrder(records, turn, "started");
    return (
      order !== undefined &&
      stoppedBy(records, order) === undefined &&
      !isOverdue(records, order, this.wallMs())
    );
  }

  /** What this host's configuration allows for a busy guest. */
  get ifBusy(): readonly string[] {
    return this.#config.migration.ifBusy;
  }

  runningGuests(): Promise<string[]> {
    return runningGuests(this.#config.xen.xl);
  }

  readonly #nameOf = (host: string): string =>
    host === this.#deps.identity.hostId ? this.#config.name : this.#deps.gossip.peers.nameOf(host);
}
