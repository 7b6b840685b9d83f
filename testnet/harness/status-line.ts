/** Shows on stderr what a scenario is doing: on a terminal one line that is rewritten, otherwise one line per step. */

import { printable } from "../../node/cli/output.ts";

type Terminal = Pick<NodeJS.WriteStream, "write"> & { isTTY?: boolean; columns?: number };

export class StatusLine {
  readonly #out: Terminal;
  #step: string | undefined;
  #isShown = false;

  constructor(out: Terminal) {
    this.#out = out;
  }

  /** Shows what the scenario does now. `step` is logged only when it changes; `figures` change all the time. */
  update(step: string, figures = ""): void {
    const text = printable(figures === "" ? step : `${step}: ${figures}`);
    if (this.#out.isTTY) {
      // Cut the line to the terminal's width: a wrapped line could not be rewritten.
      this.#out.write(`\r\x1b[K${text.slice(0, (this.#out.columns ?? 80) - 1)}`);
      this.#isShown = true;
    } else if (step !== this.#step) {
      this.#out.write(`${text}\n`);
    }
    this.#step = step;
  }

  /** Clears the line, so that later output starts on an empty one. */
  end(): void {
    if (this.#isShown) this.#out.write("\r\x1b[K");
    this.#isShown = false;
    this.#step = undefined;
  }
}
