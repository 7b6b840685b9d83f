/**
 * An NBD client that survives restarts of its server, as a hypervisor's client does. If the connection is lost, or
 * the server answers ESHUTDOWN (the export is gone or fenced), it reconnects with back-off for as long as needed.
 * Then it sends all unanswered requests again, in their order. Callers never see an error that reconnecting can
 * solve.
 *
 *   connecting ⇄ connected            quiesce, from either: quiesced ──resume──▶ connecting
 *        └───────────┴──close, from any──▶ closed
 *
 * Sending a write twice is safe: until a write is answered, its caller cannot expect any order relative to other
 * writes to the same block.
 */
import { backOffMs } from "../../protocol/back-off.ts";
import { NbdClient, type NbdClientOptions } from "../../storage/nbd/client.ts";
import { type NbdAnswer, NbdCommands, type NbdRequest } from "../../storage/nbd/client-commands.ts";
import type { NbdExportInfo } from "../../storage/nbd/client-handshake.ts";
import { NBD_ERRNO } from "../../storage/nbd/constants.ts";
import { NbdError } from "../../storage/nbd/errors.ts";
import type { NbdAddress } from "../../storage/nbd/server.ts";

export type NbdClientState = "connecting" | "connected" | "quiesced" | "closed";

export type NbdStateChange = {
  state: NbdClientState;
  /** Why the connection was lost, or could not be made. Reported once per attempt to connect. */
  error?: NbdError;
};

export type ReconnectingOptions = Omit<NbdClientOptions, "signal"> & {
  /**
   * How long to wait before the first attempt to reconnect. Each wait is twice as long as the last, up to the
   * maximum.
   */
  backOffMs?: number;
  backOffMsMax?: number;
  /** The size that the export must have; by default its size at the first connection. */
  sizeBytes?: number;
  onStateChange?: (change: NbdStateChange) => void;
};

type Issued = {
  readonly request: NbdRequest;
  resolve: (answer: NbdAnswer) => void;
  reject: (error: NbdError) => void;
};

export class ReconnectingNbdClient extends NbdCommands {
  readonly #address: NbdAddress;
  readonly #options: ReconnectingOptions;
  /** Unanswered requests, in the order in which they were issued. */
  readonly #issued = new Set<Issued>();
  #state: NbdClientState = "connecting";
  #client: NbdClient | undefined;
  #info: NbdExportInfo | undefined;
  #sizeBytes: number | undefined;
  /**
   * Connection losses since the last answer. Each one lengthens the back-off. This avoids a busy loop if a server
   * accepts connections but refuses every request.
   */
  #failures = 0;
  #timer: NodeJS.Timeout | undefined;
  #attempt: AbortController | undefined;
  #idle: (() => void) | undefined;
  #stateWaiters: (() => void)[] = [];

  /** Makes a client, which begins to connect at once. */
  constructor(address: NbdAddress, options: ReconnectingOptions) {
    super();
    this.#address = address;
    this.#options = options;
    this.#sizeBytes = options.sizeBytes;
    void this.#connect();
  }

  get state(): NbdClientState {
    return this.#state;
  }

  /** What the server said about the export when the client last connected; undefined before that. */
  get info(): NbdExportInfo | undefined {
    return this.#info;
  }

  /** The unanswered requests in order, for a client that replaces this one. */
  get unanswered(): readonly NbdRequest[] {
    return [...this.#issued].map(({ request }) => request);
  }

  /** Waits until the client is connected. Rejects with `NBD_CLOSED` if the client is closed. */
  async ready(): Promise<NbdExportInfo> {
    while (this.#state !== "connected") {
      if (this.#state === "closed") throw new NbdError({ code: "NBD_CLOSED" });
      await new Promise<void>((resolve) => this.#stateWaiters.push(resolve));
    }
    return this.#info!;
  }

  submit(request: NbdRequest): Promise<NbdAnswer> {
    if (this.#state === "closed") return Promise.reject(new NbdError({ code: "NBD_CLOSED" }));
    return new Promise((resolve, reject) => {
      const issued = { request, resolve, reject };
      this.#issued.add(issued);
      if (this.#state === "connected") this.#send(this.#client!, issued);
    });
  }

  /**
   * Stops sending requests, and resolves when the connection is closed: after the answers to requests in flight, or
   * earlier if `signal` aborts. Returns the requests without an answer, which are also kept for `resume`.
   */
  async quiesce({ signal }: { signal?: AbortSignal } = {}): Promise<readonly NbdRequest[]> {
    if (this.#state === "closed" || this.#state === "quiesced") return this.unanswered;
    const client = this.#client;
    this.#becomes("quiesced");
    this.#stopConnecting();
    if (client !== undefined) {
      await this.#untilIdle(client, signal);
      if (client.inFlight === 0) await client.disconnect();
      client.destroy();
      if (this.#client === client) this.#client = undefined;
    }
    return this.unanswered;
  }

  /** Reconnects and sends the unanswered requests again. */
  resume(): void {
    if (this.#state !== "quiesced") return;
    this.#failures = 0;
    this.#becomes("connecting");
    void this.#connect();
  }

  /** Closes the client. Unanswered requests are rejected with `NBD_CLOSED`. */
  async close(): Promise<void> {
    if (this.#state === "closed") return;
    this.#becomes("closed");
    this.#stopConnecting();
    const client = this.#client;
    this.#client = undefined;
    const issued = [...this.#issued];
    this.#issued.clear();
    for (const { reject } of issued) reject(new NbdError({ code: "NBD_CLOSED" }));
    if (client !== undefined && client.inFlight === 0) await client.disconnect();
    client?.destroy();
  }

  async #connect(): Promise<void> {
    const attempt = new AbortController();
    this.#attempt = attempt;
    const { exportName, contexts = [] } = this.#options;
    try {
      const client = await NbdClient.connect(this.#address, { exportName, contexts, signal: attempt.signal });
      if (attempt.signal.aborted) client.destroy();
      else this.#connected(client);
    } catch (error) {
      if (attempt.signal.aborted) return;
      if (!(error instanceof NbdError)) throw error;
      this.#retry(error);
    }
  }

  #connected(client: NbdClient): void {
    const { sizeBytes } = client.info;
    const expectedBytes = (this.#sizeBytes ??= sizeBytes);
    if (sizeBytes !== expectedBytes) {
      client.destroy();
      this.#retry(new NbdError({ code: "NBD_SIZE_CHANGED", sizeBytes, expectedBytes }));
      return;
    }
    this.#client = client;
    this.#info = client.info;
    client.onLost((error) => this.#connectionLost(client, error));
    if (this.#client !== client) return;
    this.#becomes("connected");
    for (const issued of [...this.#issued]) {
      if (this.#client === client && this.#state === "connected") this.#send(client, issued);
    }
  }

  #send(client: NbdClient, issued: Issued): void {
    client.submit(issued.request).then(
      (answer) => {
        this.#failures = 0;
        this.#settle(client, issued, () => issued.resolve(answer));
      },
      (error: NbdError) => {
        if (!isCuredByReconnecting(error)) {
          this.#failures = 0;
          this.#settle(client, issued, () => issued.reject(error));
        } else if (error.code === "NBD_REPLY_ERROR") {
          // The export is gone, or refuses requests for now. A new one may appear under the same name, so reconnect.
          this.#connectionLost(client, error);
          client.destroy();
        }
      },
    );
  }

  #settle(client: NbdClient, issued: Issued, answer: () => void): void {
    // Ignore the answer if the request was already rejected by `close`, or if it belongs to an old connection.
    if (this.#client !== client || !this.#issued.delete(issued)) return;
    answer();
    if (client.inFlight === 0) this.#idle?.();
  }

  #connectionLost(client: NbdClient, error: NbdError): void {
    if (this.#client !== client) return;
    this.#client = undefined;
    this.#idle?.();
    if (this.#state === "connected") this.#retry(error);
  }

  #retry(error: NbdError): void {
    const { backOffMs: firstMs = 50, backOffMsMax: maxMs = 2000 } = this.#options;
    this.#becomes("connecting", error);
    if (this.#state !== "connecting") return;
    const delayMs = backOffMs(this.#failures, { firstMs, maxMs });
    this.#failures++;
    this.#timer = setTimeout(() => void this.#connect(), delayMs);
  }

  #stopConnecting(): void {
    clearTimeout(this.#timer);
    this.#attempt?.abort(new NbdError({ code: "NBD_CLOSED" }));
  }

  #untilIdle(client: NbdClient, signal: AbortSignal | undefined): Promise<void> {
    return new Promise((resolve) => {
      const idle = (): void => {
        this.#idle = undefined;
        signal?.removeEventListener("abort", idle);
        resolve();
      };
      this.#idle = idle;
      signal?.addEventListener("abort", idle, { once: true });
      if (client.inFlight === 0 || this.#client !== client || signal?.aborted === true) idle();
    });
  }

  #becomes(state: NbdClientState, error?: NbdError): void {
    this.#state = state;
    this.#options.onStateChange?.(error === undefined ? { state } : { state, error });
    const waiters = this.#stateWaiters;
    this.#stateWaiters = [];
    for (const resolve of waiters) resolve();
  }
}

function isCuredByReconnecting(error: NbdError): boolean {
  if (error.code !== "NBD_REPLY_ERROR") return true;
  return error.detail.code === "NBD_REPLY_ERROR" && error.detail.errno === NBD_ERRNO.ESHUTDOWN;
}
