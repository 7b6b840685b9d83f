/** Prints how each program of a comparison was set up. A ratio means nothing without that. */

/** One line for each program, by its name in the table. */
export type Settings = Readonly<Record<string, string>>;

export function settingsOf(programs: readonly { name: string; settings: string }[]): Settings {
  return Object.fromEntries(programs.map(({ name, settings }) => [name, settings]));
}

export function formatSettings(settings: Settings): string {
  const lines = Object.entries(settings).map(([name, text]) => `  ${name}: ${text}\n`);
  return `settings:\n${lines.join("")}`;
}
