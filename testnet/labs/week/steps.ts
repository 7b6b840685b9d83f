/**
 * A step is one line: a host, and what is typed there or happens to it.
 *
 *   alpha: sojourn protect web --on beta --every 1h
 *   owner: lose power
 *
 * `owner` is the host that has the VM then, so that a list keeps its meaning when shrinking removes a migration.
 */

export type Step = { host: string; words: readonly string[] };

export const OWNER = "owner";
/** `beta: remedy start` types the `sojourn start` that beta has just advised. */
export const REMEDY = "remedy";
/** `beta: follow remedies` types all that the hosts advise, beginning on beta, until the VM is safe. */
export const FOLLOW = "follow";

export function step(host: string, text: string): Step {
  return { host, words: text.trim().split(/\s+/) };
}

/** Returns the step that types `sojourn` with these arguments. */
export function command(host: string, args: string): Step {
  return step(host, `sojourn ${args}`);
}

/** Returns the words that select the step's action, such as "sojourn stop" or "lose". */
export function verbOf({ words }: Step): string {
  if (words[1] === "backup" && words.includes("--every")) return "sojourn backup --every";
  if (words[0] === "sojourn" && words[1] === "end") return words.slice(0, 3).join(" ");
  return words.slice(0, words[0] === "sojourn" || words[0] === "virsh" ? 2 : 1).join(" ");
}

/** Returns the position of the word that names the VM, in a command that names one. */
export function vmIndexOf({ words }: Step): number {
  return words[1] === "end" ? 3 : 2;
}

/** Returns the word after an option; undefined if the step lacks the option. */
export function optionOf({ words }: Step, option: string): string | undefined {
  return words.includes(option) ? words[words.indexOf(option) + 1] : undefined;
}

export function lineOf({ host, words }: Step): string {
  return `${host}: ${words.join(" ")}`;
}

/** Reads a list. Empty lines and comments, which begin with `#`, are skipped. */
export function parseSteps(text: string): Step[] {
  const lines = text.split("\n").map((line) => line.replace(/#.*/, "").trim());
  return lines.filter(Boolean).map((line) => {
    const [, host, rest] = /^(\w+):\s+(.+)$/.exec(line) ?? [];
    if (host === undefined || rest === undefined)
      throw new Error(`"${line}" is no step: write HOST: COMMAND`);
    return step(host, rest);
  });
}
