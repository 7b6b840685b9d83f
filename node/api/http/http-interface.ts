/** Starts the HTTP interface, if the configuration has one. Without it, none of its code is loaded. */

import type { NodeConfig } from "../../config/config.ts";
import { HTTP_NONE, parseListen } from "../../config/listen.ts";
import { Dispatcher, type DispatcherDeps } from "../dispatch.ts";
import { HttpMeter } from "./meter.ts";
import type { HttpServer, HttpServerDeps } from "./server.ts";

export type HttpInterfaceDeps = Omit<HttpServerDeps, "dispatcher" | "meter"> &
  Pick<DispatcherDeps, "handlers">;

export class HttpInterface {
  readonly #config: NodeConfig["http"];
  #server: HttpServer | undefined;

  constructor(config: NodeConfig["http"]) {
    this.#config = config;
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
    this.#server = new HttpServer(
      { ...deps, dispatcher, meter: new HttpMeter() },
      { ...address, names, tls },
    );
    await this.#server.start();
  }

  async stop(): Promise<void> {
    await this.#server?.stop();
  }
}
