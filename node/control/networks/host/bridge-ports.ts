/**
 * Keeps the taps of links and guests on their network's bridge. A reload of the host's network takes them off, and a
 * bridge that is made anew lacks them. The kernel forgets where a port has been, so a file remembers it.
 */

import { mkdir } from "node:fs/promises";
import { dirname } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { z } from "zod";
import { messageOf } from "../../../../protocol/errors.ts";
import { BRIDGE_NAME } from "../../../../protocol/networks/records.ts";
import { interfaceCalled, interfaceFact, isNetworkInterface } from "../../../system/interfaces.ts";
import { JsonFile } from "../../../system/json-file.ts";
import type { Log } from "../../../system/log.ts";
import { plugLinkTap } from "../../switch/taps.ts";
import { isLinkTap, isTapOrVif, portMtuOn } from "./cables.ts";
import { ip } from "./programs.ts";
import { bootId } from "./undo-scripts.ts";

const Port = z.object({
  name: z.string().regex(BRIDGE_NAME),
  index: z.int(),
  address: z.string(),
  bridge: z.string(),
  isIsolated: z.boolean(),
});
type Port = z.infer<typeof Port>;

const Stored = z.object({ boot: z.string(), ports: z.array(Port) });

/** A guest's tap that is on no bridge. `address` is the tap's own MAC address. */
export type LoosePort = Pick<Port, "name" | "address" | "bridge"> & { reason: string };

export class BridgePorts {
  readonly #path: string;
  readonly #file: JsonFile<z.infer<typeof Stored>>;
  readonly #log: Log;
  /** By interface index: why the port could not be plugged in. */
  readonly #failures = new Map<number, string>();
  /** By interface index: the MTU that the port has refused. */
  readonly #refusedMtus = new Map<number, number>();

  constructor(path: string, log: Log) {
    this.#path = path;
    this.#log = log;
    // After damage, the next pass finds all ports that are plugged in.
    this.#file = new JsonFile(path, { schema: Stored, empty: { boot: "", ports: [] }, onDamage: () => {} });
  }

  /** Plugs lost ports in again, and notes new ones. */
  async keep(bridge: string): Promise<void> {
    const found = interfaceCalled(bridge);
    if (found?.ports === undefined) return;
    const known = new Map(this.#ports.flatMap((port) => (port.bridge === bridge ? [[port.name, port]] : [])));
    const present = new Set(
      found.ports.filter((name) => known.has(name) || (BRIDGE_NAME.test(name) && isTapOrVif(name))),
    );
    const kept: Port[] = [];
    const mtu = isNetworkInterface(bridge) ? found.mtu : portMtuOn(found);
    for (const name of new Set([...known.keys(), ...present])) {
      const port = await this.#mend(name, known.get(name), { bridge, mtu });
      if (port !== undefined) kept.push(port);
    }
    if (isDeepStrictEqual(kept, [...known.values()])) return;
    const others = this.#ports.filter((port) => port.bridge !== bridge && !present.has(port.name));
    await this.#store([...others, ...kept]);
  }

  get hasFailures(): boolean {
    return this.#ports.some(({ index }) => this.#failures.has(index));
  }

  /** Returns the guests' taps that could not be put back on the bridge. */
  failedOn(bridge: string): LoosePort[] {
    return this.#ports.flatMap((port) => {
      const reason = this.#failures.get(port.index);
      return reason === undefined || port.bridge !== bridge || isLinkTap(port.name)
        ? []
        : [{ ...port, reason }];
    });
  }

  /** Returns the taps that are on no bridge, and whose bridge is none of `bridges`: its network was removed. */
  orphans(bridges: readonly string[]): Omit<LoosePort, "reason">[] {
    return this.#ports.filter(({ name, index, bridge }) => {
      const found = bridges.includes(bridge) ? undefined : interfaceCalled(name);
      return found?.index === index && found.master === undefined;
    });
  }

  get #ports(): readonly Port[] {
    const { boot, ports } = this.#file.read();
    return boot === bootId() ? ports : [];
  }

  /** Returns what to remember of the port; undefined if it does not belong to the bridge. */
  async #mend(
    name: string,
    known: Port | undefined,
    { bridge, mtu }: { bridge: string; mtu: number },
  ): Promise<Port | undefined> {
    const found = interfaceCalled(name);
    // A port on another bridge was moved there on purpose.
    if (found === undefined || (found.master ?? bridge) !== bridge) return undefined;
    const { index, address } = found;
    const isolated = interfaceFact(name, "brport/isolated");
    const isPlugged = isolated !== undefined && found.isUp && (isolated === "1" || !isLinkTap(name));
    // A new port that is not ready yet is still being set up by its program.
    if (!isPlugged && known?.index !== index) return undefined;
    const port = isPlugged ? { name, index, address, bridge, isIsolated: isolated === "1" } : known!;
    // Leave the guests' MTU alone on a bridge that Sojourn has not made.
    const isTooSmall = found.mtu < mtu && isNetworkInterface(bridge);
    if ((isLinkTap(name) ? found.mtu !== mtu : isTooSmall) && this.#refusedMtus.get(index) !== mtu)
      await ip(`link set dev ${name} mtu ${mtu}`).catch(() => this.#refusedMtus.set(index, mtu));
    try {
      if (!isPlugged) await this.#plug(port);
      this.#failures.delete(index);
    } catch (error) {
      // The guest or the link may have ended meanwhile.
      if (interfaceCalled(name)?.index !== index) return undefined;
      this.#failures.set(index, messageOf(error));
    }
    return port;
  }

  async #plug({ name, bridge, isIsolated }: Port): Promise<void> {
    const filtersVlans = interfaceFact(bridge, "bridge/vlan_filtering") === "1";
    if (isLinkTap(name)) await plugLinkTap(name, { bridge, filtersVlans });
    else if (filtersVlans) throw new Error(`${bridge} filters VLANs, and the port's VLAN is not known`);
    else {
      const isolation = isIsolated ? [`link set dev ${name} type bridge_slave isolated on`] : [];
      await ip(
        `link set dev ${name} down`,
        `link set dev ${name} master ${bridge}`,
        ...isolation,
        `link set dev ${name} up`,
      );
    }
    this.#log.warn("a port had been taken off its network's bridge, and is plugged in again", {
      port: name,
      bridge,
    });
  }

  async #store(ports: Port[]): Promise<void> {
    const stored = this.#file.assume({ boot: bootId(), ports });
    await mkdir(dirname(this.#path), { recursive: true, mode: 0o700 })
      .then(() => this.#file.change(() => stored))
      .catch((error: unknown) =>
        this.#log.warn("the ports of the networks' bridges could not be saved", { error }),
      );
  }
}
