/**
 * Makes texts from other hosts safe to show: replaces characters that could deceive the reader, and leaves the rest
 * as it is.
 */

/**
 * Characters that control the terminal, break a line, change the direction of text, are invisible, or look like a
 * space. With them, one host's name could look like another's.
 */
const DECEPTIVE = /[\p{Cc}\p{Default_Ignorable_Code_Point}\ufff9-\ufffb\u2800]|(?! )\p{Z}/gu;

/**
 * Scripts in which an invisible joiner changes the form of letters: Arabic, which Persian and Urdu use, too, and
 * those from Devanagari (Hindi) to Sinhala.
 */
const JOINED = "[\\p{Script=Arabic}\\p{Script=Syriac}\\p{Script=Mongolian}\\u0900-\\u0dff]";

/**
 * Invisible characters that are kept, because the letter or the picture beside them needs them: joiners inside words
 * of the scripts in JOINED and inside emoji, and selectors for variants of ideographs (as in Japanese names) and of
 * emoji. The wide space between two parts of a Japanese name is kept, too.
 */
const SHAPING = new RegExp(
  [
    `(?<=${JOINED})[\\u200c\\u200d](?=${JOINED})`,
    "(?<=[\\p{Extended_Pictographic}\\p{Emoji_Modifier}\\ufe0f])\\u200d(?=\\p{Extended_Pictographic})",
    "(?<=[\\p{Script=Han}\\p{Extended_Pictographic}])\\p{Variation_Selector}",
    "(?<=\\p{L})\\u3000(?=\\p{L})",
  ].join("|"),
  "uy",
);

/**
 * Replaces deceptive characters with `?`. Call it for all texts that come from other hosts, such as names and
 * reasons.
 */
export function printable(text: string): string {
  // Most texts are plain ASCII, which is much faster to recognise.
  if (!/[^ -~]/.test(text)) return text;
  return text.replace(DECEPTIVE, (character: string, index: number) => {
    SHAPING.lastIndex = index;
    return SHAPING.test(text) ? character : "?";
  });
}

/** Like `printable`, but keeps line breaks and tabs: for texts of several lines. */
export function printableLines(text: string): string {
  return text.replace(/[^\n\t]+/g, (line) => printable(line));
}
