/**
 * Reads a file of variables as systemd reads it for `EnvironmentFile=`. Its rules differ from a shell's: there is no
 * `export`, and a comment behind a value is a part of the value.
 */

/** One variable's assignment in the file. `line`: the number of the line on which the assignment begins, from 1. */
export type Assignment = { line: number; name: string; value: string };

/** A line that systemd ignores. */
export type IgnoredLine = { line: number; text: string };

/** Not `\s`: systemd treats a byte-order mark or a non-breaking space as an ordinary character. */
const BLANK = /[ \t\r\n]/;
const NAME = /^[A-Za-z_]\w*$/;
/** The characters that a backslash escapes between double quotes. Before any other character, the backslash is kept. */
const ESCAPED_IN_QUOTES = /["\\`$\n]/;

export function parseEnvironmentFile(text: string): { set: Assignment[]; ignored: IgnoredLine[] } {
  const set: Assignment[] = [];
  const ignored: IgnoredLine[] = [];
  for (let at = 0; at < text.length; at++) {
    if (BLANK.test(text[at]!)) continue;
    const whole = /^[^\r\n]*/.exec(text.slice(at))![0];
    const line = text.slice(0, at).split(/\r\n|\r|\n/).length;
    const equals = whole.indexOf("=");
    const name = whole.slice(0, Math.max(0, equals)).replace(/[ \t]+$/, "");
    if (/^[#;]/.test(whole) || equals < 0) {
      if (!/^[#;]/.test(whole)) ignored.push({ line, text: whole });
      at += whole.length;
      continue;
    }
    const { value, end } = valueAt(text, at + equals + 1);
    if (NAME.test(name)) set.push({ line, name, value });
    else ignored.push({ line, text: whole });
    at = end;
  }
  return { set, ignored };
}

/** Reads the value from `start` to the end of the line. A quoted value may span several lines. */
function valueAt(text: string, start: number): { value: string; end: number } {
  let value = "";
  /** The value's length without unquoted trailing blanks. */
  let length = 0;
  let quote = "";
  /** Whether an unquoted part has begun. Quotes inside such a part are ordinary characters. */
  let isPlain = false;
  let end = start;
  for (; end < text.length; end++) {
    const letter = text[end]!;
    if (quote === "" && /[\r\n]/.test(letter)) break;
    if (letter === quote) {
      quote = "";
    } else if (letter === "\\" && quote !== "'") {
      const next = text[++end] ?? "";
      isPlain = quote === "";
      if (!isPlain && !ESCAPED_IN_QUOTES.test(next)) value += "\\";
      if (next !== "\n") value += next;
      length = value.length;
    } else if (quote === "" && !isPlain && /["']/.test(letter)) {
      quote = letter;
    } else if (quote !== "" || isPlain || !BLANK.test(letter)) {
      isPlain = quote === "";
      value += letter;
      if (!isPlain || !BLANK.test(letter)) length = value.length;
    }
  }
  return { value: value.slice(0, length), end };
}

/** Splits a value into arguments, as systemd does when it expands `$NAME` in a unit's command. */
export function wordsOf(value: string): string[] {
  const words = value.match(/(?:"[^"]*"?|'[^']*'?|[^ \t\r\n"'])+/g) ?? [];
  return words.map((word) => word.replace(/["']/g, ""));
}
