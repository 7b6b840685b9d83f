/** Reads the source files of the repository, for the rules of `tidy.test.ts`: their imports, functions and lengths. */

import { execFileSync } from "node:child_process";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { dirname, join, normalize } from "node:path";
import { fileURLToPath } from "node:url";
import { isInstalled } from "../testnet/harness/is-installed.ts";

export type SourceFile = { path: string; text: string };

export const ROOT = fileURLToPath(new URL("..", import.meta.url));
/** The file with the rules. The rules are not applied to it, because it contains examples that break them. */
export const RULES_FILE = "test/tidy.test.ts";
const FOLDERS = ["protocol", "storage", "node", "testnet", "test"] as const;

export function isFolder(name: string): boolean {
  return (FOLDERS as readonly string[]).includes(name);
}

let found: readonly SourceFile[] | undefined;

/**
 * Returns all TypeScript files of the repository except `RULES_FILE`. This includes the source of the wasm guest,
 * which another compiler reads.
 */
export function sources(): readonly SourceFile[] {
  found ??= FOLDERS.filter((folder) => existsSync(join(ROOT, folder)))
    .flatMap((folder) =>
      readdirSync(join(ROOT, folder), { recursive: true, encoding: "utf8" }).map((path) =>
        join(folder, path),
      ),
    )
    .filter((path) => /\.tsx?$/.test(path) && path !== RULES_FILE)
    .sort()
    .map((path) => ({ path, text: readFileSync(join(ROOT, path), "utf8") }));
  return found;
}

export function isCheckout(): boolean {
  return existsSync(join(ROOT, ".git")) && isInstalled("git");
}

export function committed(): string[] {
  const listed = execFileSync("git", ["-c", "safe.directory=*", "ls-files", "-z"], {
    cwd: ROOT,
    encoding: "utf8",
    maxBuffer: 1 << 26,
  });
  return listed.split("\0").filter((path) => path !== "");
}

/**
 * Returns what a file imports. `target` is the path of the imported file; undefined for Node's modules and packages.
 */
export function importsOf({ path, text }: SourceFile): { specifier: string; target: string | undefined }[] {
  const pattern = /(?:(?<!["\w.])from\s*|\bimport\s*\(\s*|^import\s+)"([^"\n]+)"/gm;
  return [...withoutComments(text).matchAll(pattern)].map((match) => {
    const specifier = match[1]!;
    const target = specifier.startsWith(".") ? normalize(join(dirname(path), specifier)) : undefined;
    return { specifier, target };
  });
}

/**
 * Finds files that import each other in a circle. Each file is visited once, so only the first circle that it belongs
 * to is reported.
 */
export function circles(files: ReadonlyMap<string, SourceFile>): string[] {
  const found: string[] = [];
  const done = new Set<string>();
  const way: string[] = [];
  const visit = (path: string): void => {
    const before = way.indexOf(path);
    if (before >= 0) found.push([...way.slice(before), path].join(" → "));
    const file = files.get(path);
    if (before >= 0 || done.has(path) || file === undefined) return;
    way.push(path);
    for (const { target } of importsOf(file)) if (target !== undefined) visit(target);
    way.pop();
    done.add(path);
  };
  for (const path of files.keys()) visit(path);
  return found;
}

export function withoutComments(text: string): string {
  return text.replace(/\/\*[\s\S]*?\*\//g, " ").replace(/^\s*\/\/.*$|\s\/\/ .*$/gm, " ");
}

/** Removes comments and the contents of strings, so that only the code itself is left. A template keeps its `${…}`. */
export function codeOf(text: string): string {
  const source = withoutComments(text);
  // A string, a regular expression, the start of a template, or a brace.
  const token =
    /"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|\/(?<=(?:[(,=:!&|?[]|=>|return)\s*\/)(?:[^/\\\n[]|\\.|\[(?:[^\]\\\n]|\\.)*\])+\/|[`{}]/g;
  const templateText = /(?:[^`\\$]|\\.|\$(?!\{))*(`|\$\{|$)/sy;
  const openBraces: string[] = [];
  let code = "";
  for (let from = 0; ; from = token.lastIndex) {
    const found = token.exec(source);
    if (found === null) return code + source.slice(from);
    const [word] = found;
    code += source.slice(from, found.index) + (word.length > 1 ? '""' : word);
    if (word === "{") openBraces.push(word);
    if (word !== "`" && !(word === "}" && openBraces.pop() === "${")) continue;
    templateText.lastIndex = token.lastIndex;
    const end = templateText.exec(source)![1]!;
    if (end === "${") openBraces.push(end);
    code += end;
    token.lastIndex = templateText.lastIndex;
  }
}

export function lineCountOf(text: string): number {
  return text.split("\n").length - (text.endsWith("\n") ? 1 : 0);
}

/**
 * Returns the functions and methods of a file with their numbers of lines, including the signature and the closing
 * brace. If a function contains another one, the lines of both count for it. Finds the end of a function by its
 * indentation, which the formatter guarantees.
 */
export function functionsOf(text: string): [name: string, lines: number][] {
  const lines = text.split("\n");
  const functions: [string, number][] = [];
  let className: string | undefined;
  for (const [index, line] of lines.entries()) {
    if (line === "}") className = undefined;
    className = /^(?:export )?(?:abstract )?class (\w+)/.exec(line)?.[1] ?? className;
    const named = /^(?:export )?(?:async )?function\*? ?(\w+)/.exec(line)?.[1];
    const arrow = /^(?:export )?const (\w+)\b.*= (?:async )?(?:\(|<|\w+ =>)/.exec(line)?.[1];
    const method =
      className !== undefined
        ? /^ {2}(?:(?:static|async|override|get|set) |\*)*(#?\w+)[(<]/.exec(line)?.[1]
        : undefined;
    const name = named ?? arrow ?? (method === undefined ? undefined : `${className}.${method}`);
    if (name === undefined) continue;
    const indent = method === undefined || named !== undefined || arrow !== undefined ? "" : "  ";
    const closing = arrow === undefined ? [`${indent}}`] : ["};", ");"];
    const length = endsOnItsLine(line) ? 1 : lines.slice(index).findIndex((one) => closing.includes(one)) + 1;
    if (length > 0) functions.push([name, length]);
  }
  return functions;
}

/** Whether the function ends on this line: its body closes on the same line, or it is a signature without a body. */
function endsOnItsLine(line: string): boolean {
  return line.endsWith(";") || line.endsWith("}");
}
