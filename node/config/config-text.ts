/** Writes the text of a new `config.json`: JSON with comments that explain it. */

/** Returns `settings` as JSON, followed by comments with every setting, its meaning and its default. */
export function configText(settings: Record<string, unknown>, reference: string): string {
  const head = [
    "Settings of this host; a line that begins with // is a comment. An option that is not set here has its default.",
    "All options and their defaults are explained below. An option with a dot in its name lies in an object:",
    'control.listen is { "control": { "listen": ... } }. Changes take effect when the daemon next starts.',
  ];
  const comment = (line: string): string => `// ${line}`.trimEnd();
  const lines = [
    ...head.map(comment),
    JSON.stringify(settings, null, 2),
    "",
    ...reference.trimEnd().split("\n").map(comment),
  ];
  return `${lines.join("\n")}\n`;
}
