/** Wraps the prose of the generated pages. */

export const COLUMNS_MAX = 100;

/** Matches one word. A code span is never split, so that a command stays on one line. */
const WORD = /(?:`[^`]*`|\S)+/g;

/** Returns `text` in lines of at most 100 columns. The first line begins with `marker`, the others with as many spaces. */
export function wrapped(text: string, marker = ""): string {
  const room = COLUMNS_MAX - marker.length;
  const words = (text.match(WORD) ?? []).flatMap((word) => (word.length > room ? word.split(" ") : [word]));
  const lines: string[] = [];
  for (const word of words) {
    const last = lines.at(-1);
    if (last !== undefined && last.length + 1 + word.length <= room)
      lines[lines.length - 1] = `${last} ${word}`;
    // At the beginning of a line, Markdown would read such a word as a list item, a heading or a quotation.
    else lines.push(/^(?:[-+*>]|#+)$/.test(word) ? `\\${word}` : word);
  }
  return marker + lines.join(`\n${" ".repeat(marker.length)}`);
}
