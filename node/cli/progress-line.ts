/** Shows a long copy's progress on stderr. Rewrites one line on a terminal; otherwise prints a line every 30 s. */

import { formatSize } from "../system/sizes.ts";
import { printable } from "./output.ts";

/**
 * Returns the text that replaces a terminal's present line. It is cut, because a wrapped line could not be replaced.
 * A serial console reports 0 columns.
 */
export function rewritten(line: string, columns: number | undefined): string {
  return `\r\x1b[K${line.slice(0, (columns || 80) - 1)}`;
}

export class ProgressLine {
  readonly #title: string;
  #shownMs = performance.now();
  #isOpen = false;

  constructor(title: string) {
    this.#title = title;
  }

  show(text: () => string): void {
    const { isTTY, columns } = process.stderr;
    if (performance.now() - this.#shownMs < (isTTY ? 250 : 30_000)) return;
    this.#shownMs = performance.now();
    const line = printable(`${this.#title}: ${text()}`);
    process.stderr.write(isTTY ? rewritten(line, columns) : `${line}\n`);
    this.#isOpen = isTTY;
  }

  /** Returns a function that adds up the bytes that were read, and shows their sum. */
  byteCounter(): (bytes: number) => void {
    let readBytes = 0;
    return (bytes) => {
      readBytes += bytes;
      this.show(() => `${formatSize(readBytes)} read`);
    };
  }

  end(): void {
    if (this.#isOpen) process.stderr.write("\r\x1b[K");
    this.#isOpen = false;
  }
}
