/** Shows on a terminal what a guest has written, without letting the guest control that terminal. */

import { Transform } from "node:stream";
import { StringDecoder } from "node:string_decoder";
import { printableLines } from "../system/printable.ts";

const ESCAPE = "\x1b";
/** Matches an incomplete line ending or colour sequence at the end of a chunk. The next chunk may complete it. */
const UNFINISHED = new RegExp(`(?:\r|${ESCAPE}(?:\\[[\\d;]{0,32})?)$`);
/** Changes of colours, and of bold and underlined letters. Without them the text is the same. */
const COLOURS = new RegExp(`${ESCAPE}\\[[\\d;]*m`, "g");
/** All control characters of ASCII but tabs and newlines. */
const CONTROLS = /(?![\n\t])(?=\p{ASCII})\p{Cc}/gu;

/**
 * Returns a stream that leaves colours out, and writes other control characters as `cat -v` does: the escape character
 * as `^[`.
 */
export function guestText(): Transform {
  const decoder = new StringDecoder("utf8");
  let held = "";
  return new Transform({
    decodeStrings: true,
    transform(bytes: Buffer, _encoding, done): void {
      const text = held + decoder.write(bytes);
      held = UNFINISHED.exec(text)?.[0] ?? "";
      done(null, legible(text.slice(0, text.length - held.length)));
    },
    flush(done): void {
      done(null, legible(held + decoder.end()));
    },
  });
}

function legible(text: string): string {
  const shown = text
    .replace(/\r+\n/g, "\n")
    .replace(COLOURS, "")
    .replace(CONTROLS, (control) => `^${String.fromCharCode(control.charCodeAt(0) ^ 0x40)}`);
  return printableLines(shown);
}
