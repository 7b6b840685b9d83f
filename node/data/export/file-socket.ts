/** The data process's end of the link to one command that has an export file: see `file-link.ts`. */

import { randomBytes } from "node:crypto";
import { chmod } from "node:fs/promises";
import { createServer, type Socket } from "node:net";
import { join } from "node:path";
import { untilAborted } from "../../../storage/queues.ts";
import { portOf } from "../../formats/export/file-link.ts";
import { listening } from "../../system/listening.ts";
import { Rpc } from "../../system/rpc.ts";

const CONNECT_MS = 60_000;
/**
 * The link ends after this long without traffic, so that a suspended command or a hung disk cannot block recovery
 * points for ever.
 */
const SILENCE_MS = 10 * 60_000;

export class FileSocket {
  readonly path: string;
  readonly #server = createServer();
  readonly #ended = new AbortController();
  readonly #connected = Promise.withResolvers<Rpc>();
  readonly #patience = setTimeout(
    () => this.end("the export or import command did not connect to the daemon"),
    CONNECT_MS,
  ).unref();
  #socket: Socket | undefined;

  private constructor(path: string) {
    this.path = path;
    this.#server.maxConnections = 1;
    this.#server.once("connection", (socket) => {
      clearTimeout(this.#patience);
      this.#server.close();
      this.#socket = socket;
      socket.setTimeout(SILENCE_MS, () =>
        this.end(`no data was read from or written to the file for ${SILENCE_MS / 60_000} minutes`),
      );
      socket.once("close", () => this.end("the export or import command has exited"));
      this.#connected.resolve(new Rpc(portOf(socket), {}));
    });
  }

  static async listen(runDir: string): Promise<FileSocket> {
    const link = new FileSocket(join(runDir, `file-${randomBytes(8).toString("hex")}.sock`));
    await listening(link.#server, { path: link.path });
    await chmod(link.path, 0o600);
    return link;
  }

  /** Fires when the link has ended; its reason says why. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** Returns the command's methods when it has connected. */
  async file<Methods extends object>(): Promise<Methods> {
    return (await untilAborted(this.#connected.promise, this.signal)).remote<Methods>() as Methods;
  }

  end(reason: string): void {
    clearTimeout(this.#patience);
    this.#ended.abort(new Error(reason));
    this.#server.close();
    this.#socket?.destroy();
  }
}
