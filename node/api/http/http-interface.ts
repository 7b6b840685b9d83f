/** Starts the HTTP interface, if the configuration has one. Without it, none of its code is loaded. */

import type { NodeConfig } from "../../config/config.ts";
import { HTTP_NONE, parseListen } from "../../config/listen.ts";
import { serviceDataFolder } from "../../config/service-folder.ts";
import { isService, PORT_UNIT } from "../../system/own-unit.ts";
import { QUICK_MS, runProgram } from "../../system/run.ts";
import { Dispatcher, type DispatcherDeps } from "../dispatch.ts";
import { HttpMeter } from "./meter.ts";
import type { HttpServer, HttpServerDeps } from "./server.ts";

export type HttpInterfaceDeps = Omit<HttpServerDeps, "dispatcher" | "meter"> &
  Pick<DispatcherDeps, "handlers">;

export class HttpInterface {
  readonly #config: NodeConfig["http"];
  readonly #dataDir: string;
  #server: HttpServer | undefined;

  constructor({ http, dataDir }: Pick<NodeConfig, "http" | "dataDir">) {
    this.#config = http;
    this.#dataDir = dataDir;
  }

  /** The address at which a browser on this machine finds the HTTP interface; undefined if this host has none. */
  get url(): string | undefined {
    return this.#server?.url;
  }

  /** The configured address if another program has its port; otherwise undefined. */
  get takenAddress(): string | undefined {
    return this.#server?.takenAddress;
  }

  async start({ handlers, ...deps }: HttpInterfaceDeps): Promise<void> {
    const { listen, names, tls } = this.#config;
    const address = listen === HTTP_NONE ? undefined : parseListen(listen);
    if (address === undefined) return;
    const { HttpServer } = await import("./server.ts");
    const dispatcher = new Dispatcher({ handlers, audit: deps.audit, log: deps.log });
    // Only one daemon runs on the service's folder, so no two share the port.
    const holder = serviceDataFolder("/") === this.#dataDir ? { renew: renewHolder } : undefined;
    this.#server = new HttpServer(
      { ...deps, dispatcher, meter: new HttpMeter() },
      { ...address, names, tls, holder },
    );
    await this.#server.start();
  }

  async stop(): Promise<void> {
    await this.#server?.stop();
  }
}

function renewHolder(): void {
  if (!isService()) return;
  const options = { timeoutMs: QUICK_MS, closesDescriptors: true };
  // Ignore the error: `doctor` reports a missing unit, and an administrator may have masked it.
  runProgram("systemctl", ["restart", "--no-block", PORT_UNIT], options).catch(() => undefined);
}
