/** The scenarios to explore: where each begins, and which faults may happen. */

import * as destination from "../../protocol/destination.ts";
import { decide, isAbout } from "../../protocol/recovery.ts";
import * as source from "../../protocol/source.ts";
import { domainRecord } from "./domain.ts";
import type { Hop } from "./moves.ts";
import type { Daemon, Deps, Fault, Host, HostName, World } from "./state.ts";

export type Scenario = {
  name: string;
  hosts: 2 | 3;
  blocks: number;
  plan: readonly Hop[];
  /** The kinds of faults, and how many may happen in one trace in total. */
  faults: readonly Fault[];
  faultsMax: number;
  /** Number of writes that the guest may make. */
  writes: number;
  /** Whether the hosts keep the domain's chain of custody, the signed record of all its handovers. */
  custody: boolean;
  /** Whether the domain is off at the beginning. */
  isOff?: boolean;
  /**
   * The scenario starts in the first reachable world for which `holds` is true. Only the faults listed here may
   * happen on the way there. Undefined: the scenario starts in the initial world.
   */
  after?: { faults: readonly Fault[]; holds: (world: World) => boolean };
};

export const realParts: Deps = { source, destination, decide, isAbout, daemon: {} };

type Bounds = Partial<Pick<Scenario, "faults" | "faultsMax" | "writes" | "blocks" | "custody" | "isOff">>;

/**
 * Makes a scenario. `plan` lists its migrations: "AB" is one from host A to host B. Without `faultsMax`, one of the
 * given faults may happen.
 */
export function scenario(
  name: string,
  plan: readonly string[],
  {
    faults = [],
    faultsMax = Math.min(1, faults.length),
    writes = 0,
    blocks = 1,
    custody = false,
    isOff = false,
  }: Bounds,
): Scenario {
  const hops = plan.map((hop): Hop => ({ from: hop[0] as HostName, to: hop[1] as HostName }));
  const hosts = hops.some(({ from, to }) => from === "C" || to === "C") ? 3 : 2;
  return { name, hosts, plan: hops, faults, faultsMax, writes, blocks, custody, isOff };
}

/**
 * A start for scenarios: A has durably handed the domain over to B. B had promised to wait for the handover, but lost
 * the domain's memory in a power failure.
 */
export const lostWhilePrepared: NonNullable<Scenario["after"]> = {
  faults: ["powers"],
  holds: ({ hosts: { A, B } }) =>
    Object.values(A!.journal.entries).some(({ record }) => record.phase === "handed-over") &&
    B!.daemon === undefined &&
    B!.guest === undefined,
};

/**
 * A start for scenarios: A and C both own the domain, under the same generation (number of a stay). An operator has
 * adopted the domain on A (made A the owner), without knowing that it had moved on to C.
 */
export const twoOwners: NonNullable<Scenario["after"]> = {
  faults: ["adopts"],
  holds: ({ hosts }) => {
    const owned = Object.values(hosts).flatMap(({ name, journal: { domain } }) => {
      return domain?.owner === name ? [domain.generation] : [];
    });
    return owned.length > new Set(owned).size;
  },
};

/**
 * A start for scenarios: B had the domain and lost power. An operator has then adopted the domain on A (made A the
 * owner). A runs it, and B does not know that.
 */
export const adoptedFromTheDead: NonNullable<Scenario["after"]> = {
  faults: ["powers", "adopts"],
  holds: ({ hosts: { A, B } }) =>
    A!.guest?.state === "running" &&
    B!.guest === undefined &&
    B!.daemon === undefined &&
    B!.journal.domain?.owner === "B" &&
    A!.journal.domain!.generation > B!.journal.domain.generation,
};

/** A start for scenarios: the first migration is over on both hosts. */
export const moved: NonNullable<Scenario["after"]> = {
  faults: [],
  holds: ({ hosts, links }) => {
    const machines = Object.values(hosts).flatMap(({ daemon }) => daemon?.machines ?? []);
    const isQuiet = ({ toDestination, toSource }: World["links"][string]): boolean =>
      toDestination.length + toSource.length === 0;
    return (
      machines.length > 0 &&
      machines.every(({ state, pending }) => state.phase === "completed" && pending.length === 0) &&
      Object.values(links).every(isQuiet)
    );
  },
};

const EVERYTHING: readonly Fault[] = ["crashes", "powers", "losses", "cancels", "recovers", "adopts"];

/** The scenarios that `npm run model` explores if it is run without options. */
export const scenarios: readonly Scenario[] = [
  scenario("trouble-free", ["AB"], { blocks: 2, writes: 2 }),
  scenario("virsh and another fault", ["AB"], {
    faults: ["virsh", "crashes", "powers", "cancels"],
    faultsMax: 2,
    writes: 1,
  }),
  scenario("two of everything", ["AB"], { faults: EVERYTHING, faultsMax: 2 }),
  {
    ...scenario("power lost while prepared", ["AB"], { faults: EVERYTHING, faultsMax: 2 }),
    after: lostWhilePrepared,
  },
  {
    ...scenario("an owner comes back", ["AB"], {
      faults: ["starts", "crashes", "powers", "recovers", "adopts"],
      faultsMax: 3,
    }),
    after: adoptedFromTheDead,
  },
  scenario("no space for records", ["AB"], {
    faults: ["refusals", "crashes", "losses"],
    faultsMax: 2,
  }),
  scenario("a guest that writes", ["AB"], { faults: EVERYTHING, writes: 2 }),
  scenario("there and back", ["AB", "BA"], { faults: ["crashes", "powers", "losses"] }),
  scenario("onwards", ["AB", "BC"], { faults: EVERYTHING }),
  { ...scenario("onwards, once moved", ["AB", "BC"], { faults: EVERYTHING, faultsMax: 2 }), after: moved },
  { ...scenario("two owners", ["AB", "BC"], { faults: EVERYTHING, faultsMax: 2 }), after: twoOwners },
  scenario("a chain of custody", ["AB"], {
    faults: ["crashes", "losses", "cancels", "recovers", "adopts", "forgeries"],
    custody: true,
  }),
  scenario("custody onwards", ["AB", "BC"], { faults: ["adopts", "forgeries"], custody: true }),
  scenario("custody around a ring", ["AB", "BC", "CA"], { faults: ["forgeries"], custody: true }),
  scenario("a domain that is off", ["AB"], { faults: [...EVERYTHING, "starts"], faultsMax: 2, isOff: true }),
  scenario("off, there and back", ["AB", "BA"], { faults: [...EVERYTHING, "starts"], isOff: true }),
  scenario("elsewhere", ["AB", "AC"], { faults: ["cancels", "crashes", "losses"] }),
];

export function worldOf({
  hosts,
  blocks,
  faults,
  faultsMax,
  writes,
  custody,
  isOff = false,
}: Scenario): World {
  const names = (["A", "B", "C"] as const).slice(0, hosts);
  const values = Array.from({ length: blocks }, () => 1);
  return {
    hosts: Object.fromEntries(
      names.map((name) => {
        const host = name === "A" ? owner(values, { isOff }) : empty(name);
        if (faults.includes("virsh")) host.hook = name === "A" ? "here" : "away";
        return [name, custody ? { ...host, journal: { ...host.journal, custody: [] } } : host];
      }),
    ),
    links: {},
    truth: {
      newest: values,
      writtenOn: values.map(() => "A"),
      memory: 1,
      writes: 1,
      ran: 1,
      adoptions: 0,
      given: [],
      isOff,
      wordWasFalse: false,
      wasUnheard: false,
      wasCutShort: false,
    },
    faults,
    faultsLeft: faultsMax,
    writesLeft: writes,
    hops: 0,
  };
}

function empty(name: HostName): Host {
  const daemon: Daemon = { exported: undefined, rounds: undefined, machines: [], recoveries: [] };
  return {
    name,
    journal: { domain: undefined, replicas: [], entries: {}, log: [], custody: undefined },
    disk: undefined,
    tracker: { generation: 0, written: 0, isTrusted: true },
    presence: undefined,
    guest: undefined,
    daemon,
  };
}

function owner(values: readonly number[], { isOff }: { isOff: boolean }): Host {
  const host = empty("A");
  host.journal = { ...host.journal, domain: domainRecord({ owner: "A", blockCount: values.length }) };
  host.disk = { now: values, durable: values, isAside: false };
  host.tracker = { generation: 1, written: (1 << values.length) - 1, isTrusted: true };
  if (isOff) {
    const { domain } = host.journal;
    return { ...host, journal: { ...host.journal, domain: { ...domain!, state: "stopped" } } };
  }
  host.guest = { state: "running", memory: 1 };
  host.daemon = { ...host.daemon!, exported: 1 };
  return host;
}
