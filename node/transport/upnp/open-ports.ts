/**
 * Keeps this host's two ports open in its router, for the setting `router.openPorts`. A router forgets its ports when it
 * restarts, and may get another address at any time, so this class asks it again and again.
 */

import { isIPv4 } from "node:net";
import { isPrivateIp } from "@libp2p/utils";
import { messageOf } from "../../../protocol/errors.ts";
import type { NetworkLog } from "../network-log.ts";
import { Router, RouterRefusal } from "./router.ts";

export type Role = "control" | "data";

export type OpenPortsOptions = {
  /** The address and the port on which this host listens for each kind of traffic. */
  listen: Readonly<Record<Role, { host: string; port: number }>>;
  checkEveryMs?: number;
};

/** A router port that is forwarded to this host, and when its lease was last renewed. */
type Opened = { outerPort: number; renewedAtMs: number };

const ROLES: readonly Role[] = ["control", "data"];
const CHECK_EVERY_MS = 10_000;
/** Lifetime of a port mapping. If this host dies, the router closes its ports after this time. */
const LEASE_SECONDS = 3600;
const RENEW_AFTER_MS = (LEASE_SECONDS * 1000) / 3;
/** How many external ports to try. Each host behind the router needs its own. */
const PORTS_TRIED = 32;
/** How long the daemon waits for the router at startup and at shutdown. */
const START_MS = 5_000;
const CLOSE_MS = 2_000;

/** Error codes of UPnP. */
const INVALID_ARGUMENTS = 402;
const NOT_AUTHORIZED = 606;
const NO_SUCH_ENTRY = 714;
const CONFLICT = 718;
const ONLY_PERMANENT_LEASES = 725;

export class OpenPorts {
  readonly #log: NetworkLog;
  readonly #options: OpenPortsOptions;
  readonly #onChange: () => void;
  readonly #opened = new Map<Role, Opened>();
  readonly #stopping = new AbortController();
  #router: Router | undefined;
  #outerIp: string | undefined;
  #problem: string | undefined;
  #checking: Promise<void> | undefined;
  #timer: NodeJS.Timeout | undefined;

  /** `onChange` is called when `outerAddress` has changed. */
  constructor({ log, onChange }: { log: NetworkLog; onChange(): void }, options: OpenPortsOptions) {
    this.#log = log;
    this.#onChange = onChange;
    this.#options = options;
  }

  /** Why the ports are not open; undefined if they are. */
  get problem(): string | undefined {
    return this.#problem;
  }

  /** Returns the router's public multiaddr that is forwarded to this host; undefined if there is none. */
  outerAddress(role: Role): string | undefined {
    const opened = this.#opened.get(role);
    return opened && this.#outerIp && `/ip4/${this.#outerIp}/tcp/${opened.outerPort}`;
  }

  /** Waits for the first attempt, so that an invitation right after the start names the router. Never rejects. */
  start(): Promise<void> {
    this.#checkNow();
    return new Promise((resolve) => {
      setTimeout(resolve, START_MS).unref();
      void this.#checking?.then(resolve);
    });
  }

  /** Closes the ports. */
  async stop(): Promise<void> {
    this.#stopping.abort();
    clearTimeout(this.#timer);
    await this.#checking;
    const signal = AbortSignal.timeout(CLOSE_MS);
    for (const { outerPort } of this.#opened.values()) {
      await this.#router
        ?.call("DeletePortMapping", entry(outerPort), signal)
        .catch((error: unknown) =>
          this.#log.warn("a forwarded port could not be closed in the router", { outerPort, error }),
        );
    }
  }

  #checkNow(): void {
    const { signal } = this.#stopping;
    this.#checking = this.#check(signal).then(() => {
      if (signal.aborted) return;
      this.#timer = setTimeout(() => this.#checkNow(), this.#options.checkEveryMs ?? CHECK_EVERY_MS).unref();
    });
  }

  async #check(signal: AbortSignal): Promise<void> {
    const addresses = (): string => ROLES.map((role) => this.outerAddress(role)).join(" ");
    const before = addresses();
    try {
      await this.#openAll(signal);
      this.#problem = undefined;
    } catch (error) {
      if (signal.aborted) return;
      const problem = messageOf(error);
      if (problem !== this.#problem)
        this.#log.warn("the router does not open this host's ports", { problem });
      this.#problem = problem;
      // Search anew: a router that has restarted may answer at another port. The addresses stay announced meanwhile,
      // because most routers go on forwarding while their service is away.
      this.#router = undefined;
    }
    if (addresses() === before) return;
    this.#log.info("the router's ports changed", { addresses: addresses() });
    this.#onChange();
  }

  async #openAll(signal: AbortSignal): Promise<void> {
    const router = this.#router ?? (await Router.find(signal));
    this.#router = router;
    const ip = await router.outerIp(signal);
    if (!isIPv4(ip)) throw new Error("the router is not connected to the internet");
    if (isPrivateIp(ip)) {
      this.#outerIp = undefined;
      throw new Error(`the router's own address ${ip} is private, so it is behind another NAT`);
    }
    for (const role of ROLES) await this.#open(router, role, signal);
    this.#outerIp = ip;
  }

  async #open(router: Router, role: Role, signal: AbortSignal): Promise<void> {
    const { host, port } = this.#options.listen[role];
    if (!["0.0.0.0", router.innerIp].includes(host)) {
      throw new Error(`${role}.listen is ${host}, but the router forwards to ${router.innerIp}`);
    }
    const known = this.#opened.get(role);
    // The step is two, so that the two ports of a host stay neighbours.
    const further = Array.from({ length: PORTS_TRIED }, (_, index) => port + 2 * index);
    let refusal: unknown = new Error(
      `the router already forwards port ${port} and the following ones to other machines`,
    );
    for (const outerPort of new Set([known?.outerPort ?? port, ...further.filter((each) => each < 65_536)])) {
      const target = await targetOf(router, outerPort, signal);
      if (target !== undefined && target !== `${router.innerIp}:${port}`) continue;
      const isFresh =
        known?.outerPort === outerPort && performance.now() - known.renewedAtMs < RENEW_AFTER_MS;
      if (target !== undefined && isFresh) return;
      try {
        await forward(router, { outerPort, port, role }, signal);
        this.#opened.set(role, { outerPort, renewedAtMs: performance.now() });
        return;
      } catch (error) {
        if (!isRefusal(error, CONFLICT)) {
          if (target === undefined && isRefusal(error)) this.#opened.delete(role);
          throw error;
        }
        refusal = error;
      }
    }
    this.#opened.delete(role);
    throw refusal;
  }
}

function entry(outerPort: number): Record<string, string | number> {
  return { NewRemoteHost: "", NewExternalPort: outerPort, NewProtocol: "TCP" };
}

/** Returns the address and port to which the router forwards a port; undefined if it forwards to none, or does not say. */
async function targetOf(router: Router, outerPort: number, signal: AbortSignal): Promise<string | undefined> {
  try {
    const field = await router.call("GetSpecificPortMappingEntry", entry(outerPort), signal);
    return `${field("NewInternalClient")}:${field("NewInternalPort")}`;
  } catch (error) {
    if (isRefusal(error, NO_SUCH_ENTRY) || isRefusal(error, NOT_AUTHORIZED)) return undefined;
    throw error;
  }
}

async function forward(
  router: Router,
  { outerPort, port, role }: { outerPort: number; port: number; role: Role },
  signal: AbortSignal,
): Promise<void> {
  const add = (seconds: number): Promise<unknown> => {
    const target = { NewInternalPort: port, NewInternalClient: router.innerIp, NewEnabled: 1 };
    const lease = { NewPortMappingDescription: `Sojourn ${role}`, NewLeaseDuration: seconds };
    return router.call("AddPortMapping", { ...entry(outerPort), ...target, ...lease }, signal);
  };
  await add(LEASE_SECONDS).catch((error: unknown) => {
    // Some routers that know only permanent leases call the duration an invalid argument.
    if (!isRefusal(error, ONLY_PERMANENT_LEASES) && !isRefusal(error, INVALID_ARGUMENTS)) throw error;
    return add(0);
  });
}

function isRefusal(error: unknown, code?: number): boolean {
  return error instanceof RouterRefusal && (code === undefined || error.code === code);
}
