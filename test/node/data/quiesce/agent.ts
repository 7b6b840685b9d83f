/** A guest agent behind a unix socket. */

import { createServer, type Server, type Socket } from "node:net";

/** Does one thing at a time, like the real agent. `before` may delay a command, or answer in its place. */
export class Agent {
  isFrozen = false;
  readonly asked: string[] = [];
  before: (command: string, socket: Socket) => unknown = () => undefined;
  readonly server: Server = createServer((socket) => this.#serve(socket));
  #turn: Promise<unknown> = Promise.resolve();

  #serve(socket: Socket): void {
    socket.on("error", () => undefined);
    // An earlier client has left these answers unread.
    socket.write('rn": 7}\n{"return": "frozen"}\n{"retu');
    socket.on("data", (chunk) => {
      for (const line of chunk.toString("latin1").replaceAll("\xff", "").split("\n").filter(Boolean))
        this.#turn = this.#turn.then(() => this.#answer(JSON.parse(line), socket));
    });
  }

  async #answer(question: { execute: string; arguments?: { id: number } }, socket: Socket): Promise<void> {
    const command = question.execute.replace(/^guest-(fsfreeze-)?/, "");
    if (command === "sync-delimited")
      return void socket.write(Buffer.from(`\xff{"return": ${question.arguments!.id}}\n`, "latin1"));
    this.asked.push(command);
    const answer = (await this.before(command, socket)) ?? { return: this.#do(command) };
    socket.write(`${JSON.stringify(answer)}\n`);
  }

  #do(command: string): unknown {
    if (command === "status") return this.isFrozen ? "frozen" : "thawed";
    const names = ["guest-fsfreeze-freeze", "guest-fsfreeze-thaw"];
    if (command === "info") return { supported_commands: names.map((name) => ({ name, enabled: true })) };
    const count = command === "freeze" || this.isFrozen ? 2 : 0;
    this.isFrozen = command === "freeze";
    return count;
  }
}
