/**
 * Hosts that can send each other commands, in one process and over a network in memory. They have only the parts of
 * the daemon that this needs.
 */

import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { ApiDeps } from "../../../../node/api/deps.ts";
import { Dispatcher } from "../../../../node/api/dispatch.ts";
import { travellingHandlers } from "../../../../node/api/domains/travelling-methods.ts";
import { withForwarding } from "../../../../node/api/forwarding.ts";
import { MigrationBook } from "../../../../node/api/migrations/migration-book.ts";
import { domainElsewhere } from "../../../../node/api/names.ts";
import { DrainedFile, type DrainNote } from "../../../../node/config/drained-file.ts";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import type { Client } from "../../../../node/contract/answerer.ts";
import type { ApiHandlers, AuditEntry, Caller, FarMethod, HostRight } from "../../../../node/contract/api.ts";
import { AllowedHosts } from "../../../../node/control/cluster/allowed-hosts.ts";
import { CommandSender } from "../../../../node/control/commands/command-sender.ts";
import { CommandTaker } from "../../../../node/control/commands/command-taker.ts";
import { COMMANDS_PROTOCOL } from "../../../../node/control/commands/frames.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import type { ChannelHandler } from "../../../../node/transport/network.ts";
import type { VersionGap } from "../../../../protocol/versions.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { published } from "../../api/published.ts";
import { handlersOf } from "../../api/test-daemon.ts";
import { type MemoryConnection, MemoryHub, type MemoryNetwork } from "../../transport/memory-network.ts";

export const ANNA: Caller = { kind: "user", name: "anna", uid: 1000 };

/**
 * For each domain, by its name, the host on which the others believe it to be. This stands for gossip, so it may be
 * outdated.
 */
type Placed = Record<string, string>;

export class CommandHosts implements Disposable {
  readonly #folder = mkdtempSync(join(tmpdir(), "sojourn-commands-"));
  readonly #hub = new MemoryHub();

  async start(name: string, options: Partial<CommandHostOptions> = {}): Promise<CommandHost> {
    const dataDir = join(this.#folder, name);
    mkdirSync(dataDir);
    const defaults = { handlers: {}, placed: {}, isLeaving: false };
    const host = new CommandHost(this.#hub.join(name), { ...defaults, ...options, dataDir });
    await host.start();
    return host;
  }

  [Symbol.dispose](): void {
    rmSync(this.#folder, { recursive: true });
  }
}

type CommandHostOptions = {
  /** The handlers with which the host carries out commands for its own domains. */
  handlers: Partial<ApiHandlers>;
  placed: Placed;
  /** True if the host has just handed its domains over, and has not finished their migrations. */
  isLeaving: boolean;
};

export class CommandHost {
  readonly network: MemoryNetwork;
  readonly sender: CommandSender;
  readonly audited: AuditEntry[] = [];
  readonly migrations = new MigrationBook(() => 0);
  readonly #metadata = new MemoryMetadata();
  readonly #options: CommandHostOptions & { dataDir: string };
  readonly #connections = new Map<string, MemoryConnection>();
  allowed!: AllowedHosts;
  dispatcher!: Dispatcher;
  /** Answers the commands of other hosts. */
  handler!: ChannelHandler;
  /** By how many ms this host's clock is ahead. */
  aheadMs = 0;
  /** Set if this host knows that it does not work with the other one. */
  gap: VersionGap | undefined;
  readonly #versions = {
    refuse: async (): Promise<void> => {
      if (this.gap !== undefined) throw new NodeError("HOST_TOO_OLD", this.gap);
    },
  };

  constructor(network: MemoryNetwork, options: CommandHostOptions & { dataDir: string }) {
    this.network = network;
    this.#options = options;
    this.sender = new CommandSender({
      links: { connect: (host) => this.#connect(host) },
      versions: this.#versions,
      nameOf: (host) => host,
      nowMs: () => systemClock.nowMs() + this.aheadMs,
    });
  }

  async start(): Promise<void> {
    this.allowed = new AllowedHosts(join(this.#options.dataDir, "allowed-hosts.json"), NO_LOG);
    const audit = {
      begin: (asked: object) => (ending: object) =>
        void this.audited.push({ ...asked, ...ending } as AuditEntry),
    };
    const { placed, isLeaving } = this.#options;
    for (const [name, owner] of isLeaving ? Object.entries(placed) : []) {
      const handedOver = domainRecord({ id: `id-of-${name}`, name, owner, generation: 3, state: "away" });
      await this.#metadata.domains.put(handedOver, { sync: true });
    }
    const own = handlersOf(this.#options.handlers);
    const handlers = withForwarding(this.#deps, { ...own, ...travellingHandlers(this.#deps, own) });
    this.dispatcher = new Dispatcher({ handlers, log: NO_LOG, audit });
    await this.network.handle(COMMANDS_PROTOCOL, (...opened) => this.handler(...opened));
    await this.restart();
    await this.network.start();
  }

  /** Replaces the host's daemon by a new one, which does not remember earlier commands. */
  async restart(): Promise<void> {
    const taker = new CommandTaker({
      hostName: this.network.self,
      allowed: this.allowed,
      versions: this.#versions,
      dispatcher: this.dispatcher,
      nameOf: (host: string) => host,
      nowMs: () => systemClock.nowMs() + this.aheadMs,
      isReturn: async () => false,
      hostOf: async (domain) => (await domainElsewhere(this.#deps, domain))?.host,
    });
    const handle = async (_: string, handler: ChannelHandler): Promise<void> => void (this.handler = handler);
    await taker.serve({ handle });
  }

  async allow(host: CommandHost, commands: HostRight[] = ["start", "stop", "migrate", "cancel"]) {
    await this.allowed.allow({
      host: host.network.self,
      commands,
      since: new Date().toISOString(),
      by: "test",
    });
  }

  /** Records that `drain` has shut this domain down here. */
  async note(note: DrainNote): Promise<void> {
    await new DrainedFile(hostPaths(this.#options.dataDir).drained).change(() => [note]);
  }

  /** Runs a command as if a user had typed it on this host. */
  type(method: FarMethod, params: object, onEvent = (_: unknown): void => undefined) {
    return this.dispatcher.answer(
      { method, params: { ...params, anywhere: true } },
      { caller: ANNA, from: "local", emit: onEvent, signal: new AbortController().signal },
    );
  }

  /** Calls a method as the command line does. */
  call(method: string, params: object, client: Partial<Client> = {}) {
    const signal = new AbortController().signal;
    return this.dispatcher.answer(
      { method, params },
      { caller: ANNA, from: "local", emit: () => undefined, signal, ...client },
    );
  }

  /** Cuts every connection that this host has opened. */
  cut(): void {
    for (const connection of this.#connections.values()) connection.cut();
  }

  async #connect(host: string): Promise<MemoryConnection> {
    const known = this.#connections.get(host);
    if (known !== undefined && this.network.connections().includes(known)) return known;
    const connection = (await this.network.dial(`/memory/${host}/p2p/${host}`)) as MemoryConnection;
    this.#connections.set(host, connection);
    return connection;
  }

  get #deps(): ApiDeps {
    const { self } = this.network;
    const claims = Object.entries(this.#options.placed).map(([name, host]) => ({
      claim: { domain: `id-of-${name}`, name, host, generation: 3, state: "running" },
      others: [],
    }));
    return {
      self,
      hostName: self,
      metadata: this.#metadata,
      migrations: this.migrations,
      dataDir: this.#options.dataDir,
      commands: this.sender,
      peers: {
        nameOf: (host: string) => host,
        find: (host: string) => ({ host, hostName: host }),
        views: () => ["alpha", "beta", "gamma"].map((host) => ({ host, hostName: host, address: "" })),
      },
      placements: published(() => claims.filter(({ claim }) => claim.host !== self)),
      data: () => ({ status: { reportAll: async () => [{ outgoing: {} }] } }),
    } as unknown as ApiDeps;
  }
}
