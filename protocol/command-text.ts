/**
 * Builds the command lines that messages tell users to type. Users paste them into a shell, and they may contain names
 * and paths that another host has chosen, so every value is quoted. A test finds command lines that are built without
 * these functions.
 */

/** Matches a word that needs no quoting in any shell. */
const PLAIN = /^(?!=)[\p{L}\p{M}\p{N}_./:@%+,=-]+$/u;

/**
 * Characters that must be escaped: invisible ones, terminal controls, lookalikes of a space, and the backtick, which
 * would end the command in the message. Joiners that some scripts need inside a word are not escaped.
 */
const HIDDEN =
  /[[`\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800]--[ \u3000\u200c\u200d\p{Variation_Selector}]]/gv;

type Value = string | number | readonly string[];

/** Returns the text in such a form that a shell reads it as one word. Ordinary names and paths stay as they are. */
export function shellWord(text: string): string {
  const isHiding = text.search(HIDDEN) >= 0;
  if (PLAIN.test(text) && !isHiding) return text;
  if (!isHiding) return `'${text.replaceAll("'", String.raw`'\''`)}'`;
  // Only $'…' quoting can escape a character by its number. Shells from bash to busybox know it.
  const escaped = text.replace(/[\\']/g, String.raw`\$&`).replace(HIDDEN, octal);
  return `$'${escaped}'`;
}

function octal(character: string): string {
  return [...new TextEncoder().encode(character)]
    .map((byte) => `\\${byte.toString(8).padStart(3, "0")}`)
    .join("");
}

/**
 * Makes a command line: commandLine`sojourn start ${name}`. Each value becomes one word, or a part of one. A list
 * becomes a word for each item.
 */
export function commandLine(parts: TemplateStringsArray, ...values: readonly Value[]): string {
  return parts.reduce((line, part, index) => {
    const value = values[index - 1]!;
    if (typeof value === "object") return `${line}${value.map(shellWord).join(" ")}${part}`;
    const word = shellWord(`${value}`);
    // Otherwise the program would take a name such as `-x` for an option.
    const isLikeOption = word.startsWith("-") && line.endsWith(" ") && part === "";
    return `${line}${isLikeOption ? "-- " : ""}${word}${part}`;
  });
}

/** Makes a command line between backticks, as messages and remedies show what to type. */
export function toType(parts: TemplateStringsArray, ...values: readonly Value[]): string {
  return `\`${commandLine(parts, ...values)}\``;
}
