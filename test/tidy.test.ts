/**
 * Checks rules for the repository that no compiler checks: which folders may import which others, that `protocol/` is
 * free of I/O, the lengths of files and functions, and what lies in the top folder. Each rule is a function that gets
 * a file and returns a sentence for each violation. Each rule is first tested on an example that breaks it.
 *
 * Some lists contain files that break a rule today. These lists may only get shorter: the test also fails if such a
 * file has grown, or keeps the rule by now.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join, normalize } from "node:path";
import { describe, expect, it } from "vitest";
import { FAULT_POINTS } from "../node/errors/fault-points.ts";
import { DESTINATION_BODIES } from "../protocol/wire/destination-bodies.ts";
import { SOURCE_BODIES } from "../protocol/wire/source-bodies.ts";
import { BLOCKING_CALLS_MAX, newBlockingCalls } from "./blocking-calls.ts";
import { commandsByHand } from "./command-texts.ts";
import { droppedReadErrors } from "./dropped-errors.ts";
import {
  ADAPTER_EXCEPTIONS,
  CLI_MAY_IMPORT,
  foldersInCircles,
  importsAgainstDirection,
  importsOfDaemon,
  importsOfOtherRooms,
  importsOfStrangers,
  lateLoads,
  namedAdapters,
  rawRecordReads,
  UNGATED,
  waysAroundGate,
} from "./import-rules.ts";
import {
  circles,
  codeOf,
  committed,
  functionsOf,
  importsOf,
  isCheckout,
  lineCountOf,
  ROOT,
  RULES_FILE,
  type SourceFile,
  sources,
} from "./sources.ts";
import { wordsOfTheCode } from "./vocabulary.ts";

type Rule = (file: SourceFile) => string[];

/**
 * What `protocol/` must not use. It gets events and returns effects, and does no I/O, so that tests can repeat every
 * run exactly.
 */
const IMPURE: readonly [what: string, pattern: RegExp][] = [
  ["a clock", /\bDate\b|\bperformance\s*\./],
  // `hash` and `verify` are functions that the caller passes in.
  ["chance", /\bMath\s*\.\s*random\b|\bcrypto\s*\.(?!hash\b|verify\b)/],
  ["a timer", /\bset(?:Timeout|Interval|Immediate)\b|\bqueueMicrotask\b/],
  ["asynchrony", /\basync\b|\bawait\b|\bPromise\b/],
  ["output", /\bconsole\s*\./],
  ["the process", /\bprocess\s*\.|\bglobalThis\b/],
];

const FILE_LINES_MAX = 800;
const FUNCTION_LINES_MAX = 120;

/** Files that are too long today, with their numbers of lines. They may not grow, and no others may be added. */
const LONG_FILES: Record<string, number> = {};
const LONG_FUNCTIONS: Record<string, number> = {};

/** What may lie in the top folder: the parts of the project, and files that tools need. */
const TOP_LEVEL = [
  "protocol",
  "storage",
  "node",
  "testnet",
  "test",
  "docs",
  "README.md",
  "CHANGELOG.md",
  "CONTRIBUTING.md",
  "package.json",
  "tsconfig.json",
  // The files from here on are for tools.
  ".ci",
  ".gitignore",
  "LICENSE",
  "biome.json",
  "package-lock.json",
  "rolldown.config.ts",
  "vitest.config.ts",
];

const FOREIGN: readonly [what: string, pattern: RegExp][] = [
  [
    "a path of one machine",
    new RegExp(`(?:^|[^\\w.$}/])/(?:${["work", "home", "root", "Users"].join("|")})/\\w`),
  ],
  [
    "a registry",
    new RegExp(["https?://[^\\s\"']*registry", "npmjs\\.", "verdaccio", "artifactory"].join("|")),
  ],
  ["where a package was fetched", /"resolved":\s*"https?:/],
];

it("the rules see the code within and between templates, but not their text", () => {
  const code = codeOf(`a(\`text \${b({})} "text\`); c(/\`/, '"'); d(\`\${e(\`text\`)}\`);`);
  expect(code.match(/\w+/g)).toEqual(["a", "b", "c", "d", "e"]);
});

describe("imports between files", () => {
  it("imports go only one way: protocol ← storage ← node ← testnet, and nothing imports test/", () => {
    expect(
      importsAgainstDirection({ path: "protocol/a.ts", text: 'import { x } from "../storage/x.ts";\n' }),
    ).toHaveLength(1);
    expect(
      importsAgainstDirection({ path: "node/a.ts", text: 'export * from "../test/x.ts";\n' }),
    ).toHaveLength(1);
    expect(
      importsAgainstDirection({ path: "storage/a.ts", text: 'const x = await import("../node/x.ts");\n' }),
    ).toHaveLength(1);
    expect(
      importsAgainstDirection({ path: "storage/a.ts", text: 'import\n  type { X }\nfrom "../node/x.ts";\n' }),
    ).toHaveLength(1);
    expect(breaches(importsAgainstDirection)).toEqual([]);
  });

  it("the daemon's two processes do not import each other, and shared folders import neither", () => {
    const text = 'import type { X } from "../control/x.ts";\n';
    expect(importsOfOtherRooms({ path: "node/data/a.ts", text })).toHaveLength(1);
    expect(importsOfOtherRooms({ path: "node/system/a.ts", text })).toHaveLength(1);
    expect(importsOfOtherRooms({ path: "node/contract/a.ts", text })).toHaveLength(1);
    expect(importsOfOtherRooms({ path: "node/api/a.ts", text })).toEqual([]);
    const back = 'import type { X } from "../api/x.ts";\n';
    expect(importsOfOtherRooms({ path: "node/control/a.ts", text: back })).toHaveLength(1);
    expect(breaches(importsOfOtherRooms)).toEqual([]);
  });

  it("only the gate deletes a stored disk, or opens one for writing", () => {
    const ways = [
      'import { readFile, rm as drop } from "node:fs/promises";',
      'import {\n  renameSync,\n} from "node:fs";',
      'import * as fs from "node:fs";',
      "FileBlockStore.open(path);",
      "new WritableFile(path);",
    ];
    for (const text of ways) expect(waysAroundGate({ path: "node/data/a.ts", text })).toHaveLength(1);
    expect(breaches((file) => waysAroundGate(file))).toEqual([]);
    const needing = breaches((file) => waysAroundGate(file, [])).join();
    expect(
      Object.values(UNGATED)
        .flat()
        .filter((name) => !needing.includes(`node/${name}.ts `)),
    ).toEqual([]);
  });

  it("each record has one reader that draws conclusions from it", () => {
    const text = "await metadata.journal.list();";
    expect(rawRecordReads({ path: "node/data/backup/a.ts", text })).toHaveLength(1);
    expect(rawRecordReads({ path: "node/data/migration/a.ts", text })).toEqual([]);
    expect(rawRecordReads({ path: "node/data/check/a.ts", text: "point.arriving?.left;" })).toHaveLength(1);
    expect(breaches(rawRecordReads)).toEqual([]);
  });

  it("the daemon gets no new synchronous file calls", () => {
    for (const text of ["paths.filter(existsSync);", 'import { sizeOfPath } from "a";\nsizeOfPath(path);'])
      expect(newBlockingCalls([{ path: "node/api/a.ts", text }], {})).toHaveLength(1);
    expect(newBlockingCalls(sources(), BLOCKING_CALLS_MAX)).toEqual([]);
  });

  it("no files import each other in a circle", () => {
    const of = (files: readonly SourceFile[]): string[] =>
      circles(new Map(files.map((file) => [file.path, file])));
    const a = { path: "node/a.ts", text: 'import { b } from "./b.ts";\n' };
    const b = { path: "node/b.ts", text: 'import type { a } from "./a.ts";\n' };
    expect(of([a, b])).toEqual(["node/a.ts → node/b.ts → node/a.ts"]);
    expect(of([a, { ...b, text: "" }])).toEqual([]);
    expect(of(sources().filter(({ path }) => !path.startsWith("test/")))).toEqual([]);
  });

  it("no two folders import each other", () => {
    const a = { path: "node/a/deep/one.ts", text: 'import { b } from "../../b/two.ts";\n' };
    const b = { path: "node/b/three.ts", text: 'import type { a } from "../a/four.ts";\n' };
    expect(foldersInCircles([a, b])).toHaveLength(1);
    expect(foldersInCircles([a, { ...b, text: "" }])).toEqual([]);
    expect(foldersInCircles(sources().filter(({ path }) => !path.startsWith("test")))).toEqual([]);
  });

  it("hypervisors, attachments and the network do not import each other", () => {
    const text = 'import type { X } from "../../transport/network.ts";\n';
    expect(importsOfStrangers({ path: "node/hypervisors/qemu/a.ts", text })).toHaveLength(1);
    expect(breaches(importsOfStrangers)).toEqual([]);
  });

  it("the command line imports only the listed files of the daemon", () => {
    expect(
      importsOfDaemon({ path: "node/cli/a.ts", text: 'import { X } from "../migration/migrations.ts";\n' }),
    ).toHaveLength(1);
    expect(breaches(importsOfDaemon)).toEqual([]);
    for (const path of CLI_MAY_IMPORT) expect(existsSync(join(ROOT, path)), path).toBe(true);
  });

  it("a process that may outlive an update loads its code first", () => {
    for (const text of ['await import("./a.ts");\n', "new Worker(file);\n"])
      expect(lateLoads({ path: "node/cli/maintain.ts", text })).toHaveLength(1);
    expect(breaches(lateLoads)).toEqual([]);
  });

  it("classes of adapters are used only by the files that start the daemon", () => {
    expect(namedAdapters({ path: "node/data/migration/a.ts", text: "new Libp2pNetwork();\n" })).toHaveLength(
      1,
    );
    expect(breaches(namedAdapters)).toEqual([]);
    for (const [path, names] of Object.entries(ADAPTER_EXCEPTIONS)) {
      for (const name of names) expect(readFileSync(join(ROOT, path), "utf8"), path).toContain(name);
    }
  });

  it("no file has a default export", () => {
    const defaults: Rule = ({ path, text }) =>
      /\bexport default\b|\bas default\b/.test(codeOf(text)) ? [`${path} has a default export`] : [];
    expect(defaults({ path: "a.ts", text: "export default function f() {}\n" })).toHaveLength(1);
    expect(breaches(defaults)).toEqual([]);
  });
});

describe("protocol/", () => {
  const pure: Rule = (file) => {
    if (!file.path.startsWith("protocol/")) return [];
    const strange = importsOf(file)
      .filter(({ specifier, target }) => target === undefined && specifier !== undefined)
      .map(({ specifier }) => `${file.path} imports ${specifier}`);
    const code = codeOf(file.text);
    const impure = IMPURE.filter(([, pattern]) => pattern.test(code)).map(
      ([what]) => `${file.path} has ${what}`,
    );
    return [...strange, ...impure];
  };

  it("protocol/ imports neither Node nor a package, and uses no clock, chance, timer, asynchrony or output", () => {
    const broken = [
      'import { crc32 } from "node:zlib";',
      'import { z } from "zod";',
      "const t = Date.now();",
      "const x = Math.random();",
      "setTimeout(f, 1);",
      "async function f() {}",
      "console.log(1);",
      "process.exit(1);",
    ];
    for (const text of broken)
      expect(pure({ path: "protocol/a.ts", text: `${text}\n` }), text).not.toEqual([]);
    expect(pure({ path: "protocol/a.ts", text: "// Date, async and process are words\n" })).toEqual([]);
    expect(breaches(pure)).toEqual([]);
  });
});

describe("lengths of files and functions", () => {
  it(`no file has more than ${FILE_LINES_MAX} lines`, () => {
    expect(tooLong([["a.ts", 801]], FILE_LINES_MAX, {})).toHaveLength(1);
    expect(tooLong([["a.ts", 821]], FILE_LINES_MAX, { "a.ts": 820 })).toHaveLength(1);
    expect(tooLong([["a.ts", 800]], FILE_LINES_MAX, { "a.ts": 820 })).toHaveLength(1);
    expect(tooLong([["a.ts", 820]], FILE_LINES_MAX, { "a.ts": 820 })).toEqual([]);
    const lengths = sources().map(({ path, text }): [string, number] => [path, lineCountOf(text)]);
    // Leave tests out: a file with many small tests may be longer than other code.
    const ours = lengths.filter(([path]) => !path.startsWith("test/"));
    expect(tooLong(ours, FILE_LINES_MAX, LONG_FILES)).toEqual([]);
  });

  it(`no function has more than ${FUNCTION_LINES_MAX} lines, except in tests`, () => {
    const body = "  x();\n".repeat(80);
    const method = "    x();\n".repeat(80);
    expect(functionsOf(`function f() {\n${body}}\n`)).toEqual([["f", 82]]);
    expect(functionsOf(`export const f = (a: number): void => {\n${body}};\n`)).toEqual([["f", 82]]);
    expect(
      functionsOf(`class A {\n  async #m(\n    a: number,\n  ): Promise<void> {\n${method}  }\n}\n`),
    ).toEqual([["A.#m", 84]]);
    const lengths = sources()
      // Leave the page's components out, too: most of their lines are markup.
      .filter(({ path }) => !path.startsWith("test/") && path.endsWith(".ts"))
      .flatMap(({ path, text }) =>
        functionsOf(text).map(([name, lines]): [string, number] => [`${path} ${name}`, lines]),
      );
    // Make sure that the rule finds functions at all.
    expect(lengths.length).toBeGreaterThan(500);
    expect(tooLong(lengths, FUNCTION_LINES_MAX, LONG_FUNCTIONS)).toEqual([]);
  });
});

describe("the pages in protocol/", () => {
  const pages = readdirSync(join(ROOT, "protocol")).filter((name) => name.endsWith(".md"));
  const textOf = (page: string): string =>
    // Ignore the spaces that align the columns of tables.
    readFileSync(join(ROOT, "protocol", page), "utf8").replaceAll(/ {2,}\|/g, " |");
  const first = textOf("PROTOCOL.md");
  const text = pages.map(textOf).join("\n");

  it("PROTOCOL.md links to all pages, and the package contains them", () => {
    expect(pages.length).toBeGreaterThan(2);
    const { files } = JSON.parse(readFileSync(join(ROOT, "package.json"), "utf8"));
    expect(pages.filter((page) => !files.includes(`protocol/${page}`))).toEqual([]);
    const others = pages.filter((page) => page !== "PROTOCOL.md");
    expect(others.filter((page) => !first.includes(`](${page})`))).toEqual([]);
  });

  it("PROTOCOL.md has a row for every message, with its number", () => {
    const rows = Object.entries({ ...SOURCE_BODIES, ...DESTINATION_BODIES }).map(
      ([type, { number }]) => `\n| \`${type}\` | 0x${number.toString(16).padStart(4, "0")} |`,
    );
    expect(rows.filter((row) => !first.includes(row))).toEqual([]);
  });

  it("PROTOCOL.md says for every fault point what holds after a restart", () => {
    expect(Object.keys(FAULT_POINTS).filter((point) => !first.includes(`\n| \`${point}\` |`))).toEqual([]);
  });

  it("comments and pages cite only sections that exist, and comments name the page that has them", () => {
    const sections = pages.flatMap((page) =>
      [...textOf(page).matchAll(/^##+ (\d+(?:\.\d+)?)/gm)].map((match) => `${page} §${match[1]}`),
    );
    expect(sections.length).toBeGreaterThan(40);
    const numbers = sections.map((section) => section.split("§")[1]!);
    expect(numbers.filter((number, at) => numbers.indexOf(number) !== at)).toEqual([]);
    const citation = new RegExp(`(${pages.join("|")})((?:[\\s*]+§[\\d.]*\\d,?)+)`, "g");
    const cited = (file: SourceFile): string[] =>
      [...file.text.matchAll(citation)]
        .flatMap(([, page, list]) => list!.match(/[\d.]*\d/g)!.map((number) => `${page} §${number}`))
        .filter((section) => !sections.includes(section))
        .map((section) => `${file.path} cites ${section}`);
    const wrong = "see PROTOCOL.md §2.3, §99.1; PROTOCOL.md\n * §15.1; OWNERSHIP.md §15.1";
    expect(cited({ path: "a.ts", text: wrong })).toEqual([
      "a.ts cites PROTOCOL.md §99.1",
      "a.ts cites PROTOCOL.md §15.1",
    ]);
    const own = [...text.matchAll(/§(\d[\d.]*\d|\d)/g)].map((match) => match[1]!);
    const dangling = own.filter((number) => !numbers.includes(number));
    expect([...breaches(cited), ...dangling]).toEqual([]);
  });

  it("the pages name only files and tests that exist", () => {
    const linked = [...text.matchAll(/\]\(([^)#]+)\)/g)].map((match) =>
      normalize(join("protocol", match[1]!)),
    );
    expect(linked.filter((path) => !existsSync(join(ROOT, path)))).toEqual([]);
    const tests = sources().filter(({ path }) => path.startsWith("test/"));
    const rows = text.split("\n").filter((line) => /^\| [A-Z]\d+ \|/.test(line));
    expect(rows.length).toBeGreaterThan(15);
    const strange = rows.flatMap((row) => {
      const names = [...row.matchAll(/`([\w./-]+\.ts)`/g)].map((match) => match[1]!);
      const titles = [...row.matchAll(/"([^"]+)"/g)].map((match) => match[1]!);
      return [
        ...names.filter((name) => !tests.some(({ path }) => path.endsWith(name)) && name !== RULES_FILE),
        ...titles.filter((title) => !tests.some((file) => file.text.includes(`"${title}"`))),
      ];
    });
    expect(strange).toEqual([]);
  });
});

describe("protocol/internals/architecture.md", () => {
  it("comments cite only rules that exist in architecture.md", () => {
    const text = readFileSync(join(ROOT, "protocol/internals/architecture.md"), "utf8");
    const rules = new Set([...text.matchAll(/^(\d+)\. \*\*/gm)].map((match) => match[1]));
    expect(rules.size).toBe(13);
    const cited = (file: SourceFile): string[] => [
      ...[...file.text.matchAll(/architecture\.md rule (\d+)/g)]
        .filter((match) => !rules.has(match[1]))
        .map((match) => `${file.path} cites rule ${match[1]}`),
      ...(/\bDESIGN\b/.test(file.text) ? [`${file.path} cites a page that is not here`] : []),
    ];
    expect(cited({ path: "a.ts", text: "architecture.md rule 5, architecture.md rule 99" })).toHaveLength(1);
    expect(cited({ path: "a.ts", text: "see DESIGN §4" })).toHaveLength(1);
    expect(breaches(cited)).toEqual([]);
  });
});

describe("texts for users", () => {
  const isOurs = ({ path }: SourceFile): boolean =>
    /^(?:protocol|storage|node)\//.test(path) && !path.startsWith("node/test-guest/guest/");

  it("texts say VM, disk, replica and failover, and not the code's names for them", () => {
    const found = (text: string): string[] => wordsOfTheCode({ path: "node/page/a.tsx", text });
    const broken = [
      'f("no such domain");',
      "f(`two vbds`);",
      'f("RUNG");',
      'f("add --restart");',
      "<b>hop</b>;",
    ];
    for (const code of broken) expect(found(code), code).toHaveLength(1);
    expect(found('f(domain, "domain", "--vbd", "see `vbds` in /domains/{domain}"); // a vbd')).toEqual([]);
    expect(sources().filter(isOurs).flatMap(wordsOfTheCode)).toEqual([]);
  });

  it("command lines to type are made with `toType` or `commandLine`, which quote the names in them", () => {
    const found = (code: string): string[] =>
      commandsByHand({ path: "node/page/a.tsx", text: code.replaceAll("#{", "${") });
    const broken = [
      "f(`run \\`sojourn start #{name}\\``);",
      "f(`\\`rm #{path}\\`, and run this again`);",
      "f(`#{toType`sojourn stop #{name}`}, or \\`sojourn destroy #{name}\\``);",
      "const a = <B command={`sojourn stop #{name}`} />;",
      "const a = <p>There: <code>sojourn plan {name}</code>.</p>;",
    ];
    for (const code of broken) expect(found(code), code).toHaveLength(1);
    expect(found("f(toType`sojourn start #{name}`);")).toEqual([]);
    expect(found("f(`#{name} is off; \\`sojourn list\\` shows all`);")).toEqual([]);
    expect(sources().filter(isOurs).flatMap(commandsByHand)).toEqual([]);
  });
});

describe("other programs", () => {
  /** These start a process that stays, or one that needs streams, descriptors or the user's terminal. */
  const MAY_SPAWN = [
    "node/control/maintain/host-machine.ts",
    "node/cli/served-disks.ts",
    "node/cli/console.ts",
    "node/cli/logs.ts",
    "node/cli/ui.ts",
    "node/control/data-process.ts",
    "node/api/backups/folder-process.ts",
    "node/system/child-process.ts",
    "node/system/spawner/spawner-client.ts",
    "node/old-node.ts",
    "node/switch/switch-folder.ts",
  ];
  const EXEMPT = [
    "node/system/run.ts",
    // The fencing process has limits of its own.
    "node/fencing/",
    // It mounts a file system synchronously, with a time limit.
    "node/hypervisors/kernel/write-tracker.ts",
    // `storage/` cannot import `run.ts`. This file sets a time limit itself.
    "storage/files/zvols.ts",
    // These run only in a build.
    "node/hypervisors/kernel/tracker/",
    "node/package/",
  ];

  it("the product runs programs with `runProgram`, which needs a time limit", () => {
    const byHand: Rule = ({ path, text }) => {
      if (path.startsWith("test") || EXEMPT.some((start) => path.startsWith(start))) return [];
      const allowed = MAY_SPAWN.includes(path) ? /^(?:type |spawn$|fork$)/ : /^type /;
      return [...text.matchAll(/\bimport(?! type)([^;"]*)"(?:node:)?child_process"/g)]
        .flatMap(([, names]) => names!.replaceAll(/[{}]| from /g, "").split(","))
        .filter((name) => name.trim() !== "" && !allowed.test(name.trim()))
        .map((name) => `${path} imports ${name.trim()}: use \`runProgram\` or \`startChild\``);
    };
    const text = 'import { type ChildProcess, execFile, spawn } from "node:child_process";';
    expect(byHand({ path: "node/a.ts", text })).toHaveLength(2);
    expect(byHand({ path: MAY_SPAWN[0]!, text })).toHaveLength(1);
    expect(byHand({ path: "node/a.ts", text: 'await import("node:child_process");' })).toHaveLength(1);
    expect(breaches(byHand)).toEqual([]);
    expect([...MAY_SPAWN, ...EXEMPT].filter((path) => !existsSync(join(ROOT, path)))).toEqual([]);
  });
});

describe("the repository", () => {
  it("no test draws its seed from chance or the clock", () => {
    const unseeded: Rule = ({ path, text }) =>
      /\.(?:test|contract)\.ts$/.test(path) &&
      path !== RULES_FILE &&
      /"fast-check"|Math\.random|(?:Date\.now|bigint)\(\) %/.test(text)
        ? [`${path}: use test/seeded.ts or test/properties.ts`]
        : [];
    expect(unseeded({ path: "test/a.test.ts", text: "const seed = Date.now() % 100;" })).toHaveLength(1);
    expect(breaches(unseeded)).toEqual([]);
  });

  it("a read of a file that drops every error has its reason in a comment", () => {
    const read = "const names = await readdir(folder).catch(() => []);";
    expect(droppedReadErrors({ path: "node/a.ts", text: read })).toHaveLength(1);
    expect(droppedReadErrors({ path: "node/a.ts", text: `// Only for a hint.\n${read}` })).toEqual([]);
    expect(breaches(droppedReadErrors)).toEqual([]);
  });

  it("no file has a name without meaning, such as utils.ts", () => {
    const leftovers: Rule = ({ path }) =>
      /(?:^|\/)(?:utils?|helpers?|misc|common)\.ts$/.test(path) ? [`${path} needs a noun for a name`] : [];
    expect(leftovers({ path: "node/utils.ts", text: "" })).toHaveLength(1);
    expect(breaches(leftovers)).toEqual([]);
  });

  it.skipIf(!isCheckout())(
    "the top folder has only the parts of the project and files that tools need",
    () => {
      const strange = (paths: readonly string[]) =>
        [...new Set(paths.map((path) => path.split("/")[0]!))].filter((name) => !TOP_LEVEL.includes(name));
      expect(strange(["node/a.ts", "notes/a.md"])).toEqual(["notes"]);
      expect(strange(committed())).toEqual([]);
    },
  );

  it.skipIf(!isCheckout())("no file names a path of one machine, or a registry", () => {
    const foreign: Rule = ({ path, text }) =>
      FOREIGN.filter(([, pattern]) => pattern.test(text)).map(([what]) => `${path} names ${what}`);
    const broken = ["/work/main/a.ts", "see /home/me/x", "https://registry.example.com/x"];
    for (const text of broken) expect(foreign({ path: "a.md", text }), text).toHaveLength(1);
    const files = committed()
      .filter((path) => path !== RULES_FILE && existsSync(join(ROOT, path)))
      .map((path) => ({ path, text: readFileSync(join(ROOT, path), "latin1") }));
    expect(files.length).toBeGreaterThan(100);
    expect(files.flatMap(foreign)).toEqual([]);
  });
});

function breaches(rule: Rule): string[] {
  return sources().flatMap(rule);
}

function tooLong(
  lengths: readonly (readonly [name: string, lines: number])[],
  limit: number,
  known: Readonly<Record<string, number>>,
): string[] {
  const all = new Map(lengths);
  const grown = lengths
    .filter(([name, lines]) => lines > Math.max(limit, known[name] ?? 0))
    .map(([name, lines]) => `${name} has ${lines} lines, ${known[name] ?? limit} are allowed`);
  const mended = Object.keys(known)
    .filter((name) => (all.get(name) ?? 0) <= limit)
    .map((name) => `${name} is within its limit: take it off the list`);
  return [...grown, ...mended];
}
