/**
 * Guesses which setting the user meant by an unknown key. The key may have wrong capitals, be in the wrong section,
 * or contain a typing error.
 */

import { mistakesBetween } from "./nearest-name.ts";

/** The largest edit distance at which a key still counts as a typo. */
const SLIPS_MAX = 2;

/**
 * Finds the setting that the user most likely meant by an unknown key. `known` lists all settings; each is a list of
 * keys, the outermost first. Returns undefined if no setting is similar, or several are.
 *
 * It also recognises command line options (`data-dir`) and names with dots (`control.listen`).
 */
export function settingMeant(
  known: readonly (readonly string[])[],
  { section, key }: { section: readonly string[]; key: string },
): string | undefined {
  const wanted = bare(key);
  const sections = known.flatMap((path) => path.slice(0, -1).map((_, depth) => path.slice(0, depth + 1)));
  const all = [...new Map([...known, ...sections].map((path) => [path.join("."), path])).values()];
  const here = all.filter(
    (path) => path.length === section.length + 1 && section.every((name, at) => path[at] === name),
  );
  const last = (path: readonly string[]): string => bare(path.at(-1)!);
  const found =
    one(here.filter((path) => last(path) === wanted)) ??
    one(all.filter((path) => bare(path.join("")) === bare([...section, key].join("")))) ??
    one(all.filter((path) => bare(path.join("")) === wanted)) ??
    one(all.filter((path) => last(path) === wanted)) ??
    one(here.filter((path) => isSlip(last(path), wanted)));
  return found && written(found);
}

/** Shows where the setting belongs in the file: `{ "control": { "listen": … } }`. */
function written(path: readonly string[]): string {
  return path.reduceRight((inner, name) => `{ "${name}": ${inner} }`, "…");
}

function one<T>(found: readonly T[]): T | undefined {
  return found.length === 1 ? found[0] : undefined;
}

function bare(name: string): string {
  return name.toLowerCase().replace(/[^a-z0-9]/g, "");
}

/** Whether `wanted` is `name` with a typing error. False for short words, which resemble too many names. */
export function isSlip(name: string, wanted: string): boolean {
  return wanted.length > 2 * SLIPS_MAX && mistakesBetween(name, wanted) <= SLIPS_MAX;
}
