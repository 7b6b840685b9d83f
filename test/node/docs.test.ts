/** Checks the manual: its generated pages, links, line lengths, figures and version, and the tests of its promises. */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { dirname, join, relative } from "node:path";
import { expect, test } from "vitest";
import { GROUPS } from "../../node/cli/overview.ts";
import { pages } from "../../node/package/docs/build.ts";
import { COLUMNS_MAX, wrapped } from "../../node/package/docs/wrap.ts";
import { VERSION } from "../../node/version.ts";

const ROOT = join(import.meta.dirname, "..", "..");

const filesIn = (folder: string): string[] =>
  readdirSync(join(ROOT, folder), { recursive: true, encoding: "utf8" }).map((name) => join(folder, name));
const MANUAL = ["docs", "testnet", "protocol/formats", "protocol/internals"]
  .flatMap(filesIn)
  .filter((path) => path.endsWith(".md"));
const INDEX = "docs/README.md";
const PAGES = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "test/README.md", ...MANUAL];

/** The most characters that a reader sees in one cell of a table. More is a paragraph, and belongs outside. */
const CELL_MAX = 110;

test.each(Object.entries(await pages()))(
  "%s is as `npm run docs` writes it from the present code",
  (name, text) => {
    expect(readFileSync(join(ROOT, "docs/reference", name), "utf8")).toBe(text);
  },
);

test("commands.md has a section for every command, in the groups of `sojourn --help`", () => {
  const headings = [...read("docs/reference/commands.md").matchAll(/^##+ (.*)$/gm)].map((match) => match[1]);
  const grouped = GROUPS.flatMap(({ title, commands }) => [title, ...Object.keys(commands)]);
  expect(headings).toEqual(grouped.filter((name) => name !== "help"));
});

test("generated prose breaks between words, keeps a code span whole, and begins no list by accident", () => {
  const long = "x".repeat(90);
  expect(wrapped(`${long} \`sojourn end drain\`, then`, "- ")).toBe(
    `- ${long}\n  \`sojourn end drain\`, then`,
  );
  expect(wrapped(`${long} 123456789 - for stdin`)).toBe(`${long} 123456789\n\\- for stdin`);
});

test("every link leads to a file that exists, and to a heading in it if it names one", () => {
  expect(PAGES.length).toBeGreaterThan(20);
  expect(deadLinks("README.md", "[a](#the-tour) [b](docs/upgrading.md#versions) [c](LICENSE)")).toEqual([]);
  expect(deadLinks("README.md", "[a](#no-tour) [b](docs/support.md#none) [c](docs/none.md)")).toHaveLength(3);
  expect(PAGES.flatMap((page) => deadLinks(page, read(page)))).toEqual([]);
});

test("README.md links to the manual's index, and that to every page in docs/", () => {
  expect(read("README.md")).toContain(`](${INDEX})`);
  const index = read(INDEX);
  const others = MANUAL.filter((page) => page.startsWith("docs/") && page !== INDEX);
  expect(others.filter((page) => !index.includes(`](${relative("docs", page)})`))).toEqual([]);
});

test(`prose has at most ${COLUMNS_MAX} columns, and no cell of a table is a paragraph`, () => {
  const long = "word ".repeat(25);
  expect(overlong(`${long}\n| a | ${long} |\n\`\`\`\n${long}\n\`\`\`\n`)).toHaveLength(2);
  // The titles of tests cannot be shortened here.
  const written = PAGES.filter((page) => page !== "protocol/internals/security-tests.md");
  expect(written.flatMap((page) => overlong(read(page)).map((text) => `${page}: ${text}`))).toEqual([]);
});

test("every figure in README.md is in performance.md, which says how it was measured", () => {
  const section = read("README.md").split("\n## Performance\n")[1]!.split("\n## ")[0]!;
  const figuresOf = (text: string): string[] => text.match(/\d+(?:\.\d+)?(?: (?:ms|s|[MG]iB)\b)?/g) ?? [];
  const measured = figuresOf(read("docs/performance.md"));
  expect(figuresOf(section).length).toBeGreaterThan(5);
  expect(figuresOf(section).filter((figure) => !measured.includes(figure))).toEqual([]);
});

test("README.md, the table of versions and the lock file name the version that the program prints", () => {
  expect(read("README.md")).toContain(`**Status: ${VERSION}`);
  expect(read("docs/upgrading.md")).toContain(`\n| ${VERSION} |`);
  expect(JSON.parse(read("package-lock.json")).version).toBe(VERSION);
});

test("every security promise has a test that exists", () => {
  const rows = read("protocol/internals/security-tests.md").match(/^\| (?!promise |---).*$/gm) ?? [];
  expect(rows.length).toBeGreaterThan(90);
  const lacksTest = (row: string): boolean => {
    const [, name, path] = /^\| [^|]+ \| ("[^"]+") \| `([^`]+)` \|$/.exec(row) ?? [];
    return path === undefined || !hasTest(`test/${path}`, name!);
  };
  expect(rows.filter(lacksTest)).toEqual([]);
});

function read(path: string): string {
  return readFileSync(join(ROOT, path), "utf8");
}

function withoutCode(text: string): string {
  return text.replaceAll(/^```.*?^```$/gms, "");
}

/** Returns the anchors that GitHub makes of a page's headings. */
function anchorsOf(page: string): string[] {
  return [...withoutCode(read(page)).matchAll(/^#+ (.*)$/gm)].map(([, heading]) =>
    heading!
      .toLowerCase()
      .replaceAll(/[^\p{L}\p{N}_ -]/gu, "")
      .replaceAll(" ", "-"),
  );
}

function deadLinks(page: string, text: string): string[] {
  return [...text.matchAll(/\]\(([^)#\s]*)(?:#([^)]*))?\)/g)].flatMap(([link, file, anchor]) => {
    if (file!.includes("://")) return [];
    const target = file === "" ? page : join(dirname(page), file!);
    const isThere =
      existsSync(join(ROOT, target)) && (anchor === undefined || anchorsOf(target).includes(anchor));
    return isThere ? [] : [`${page} → ${link}`];
  });
}

/** Returns the lines of prose and the cells of tables that are too long. */
function overlong(text: string): string[] {
  return withoutCode(text)
    .split("\n")
    .flatMap((line) => {
      if (!line.startsWith("|")) return line.length > COLUMNS_MAX ? [line] : [];
      const seen = line.replaceAll(/\]\([^)]*\)|[[`*]/g, "");
      return seen.split(" | ").filter((cell) => cell.length > CELL_MAX);
    });
}

/** Whether a test file contains a test with this title. `title` is in quotes, as in the source. */
function hasTest(path: string, title: string): boolean {
  if (!existsSync(join(ROOT, path))) return false;
  const source = readFileSync(join(ROOT, path), "utf8");
  return source.includes(title) || source.includes(`\`${title.slice(1, -1)}`);
}
