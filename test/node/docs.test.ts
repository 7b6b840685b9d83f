/**
 * Checks that the generated pages of the documentation fit the present code, and that no page contains a broken link.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { expect, test } from "vitest";
import { pages } from "../../node/package/docs/build.ts";

const ROOT = join(import.meta.dirname, "..", "..");

test.each(Object.entries(await pages()))(
  "%s is as `npm run docs` writes it from the present code",
  (name, text) => {
    expect(readFileSync(join(ROOT, "docs/reference", name), "utf8")).toBe(text);
  },
);

test("every link in the documentation leads to a file that exists", () => {
  const found = ["README.md", "test/README.md", "testnet/README.md", "testnet/xen/README.md"];
  const docs = readdirSync(join(ROOT, "docs"), { recursive: true, encoding: "utf8" }).filter((name) =>
    name.endsWith(".md"),
  );
  const all = [...found, ...docs.map((name) => join("docs", name))];
  expect(all.length).toBeGreaterThan(10);
  const dead = all.flatMap((page) => {
    const links = readFileSync(join(ROOT, page), "utf8").matchAll(/\]\(([^)#\s]+)(?:#[^)]*)?\)/g);
    return [...links]
      .map((match) => match[1]!)
      .filter((link) => !link.includes("://") && !existsSync(join(ROOT, dirname(page), link)))
      .map((link) => `${page} → ${link}`);
  });
  expect(dead).toEqual([]);
});

test("README.md has the same figures as testnet/README.md, which says how they were measured", () => {
  const [readme, measured] = ["README.md", "testnet/README.md"].map((page) =>
    readFileSync(join(ROOT, page), "utf8"),
  );
  const figures =
    readme!
      .split("## Figures")[1]!
      .split("\n## ")[0]!
      .match(/\d+\.\d+/g) ?? [];
  expect(figures.length).toBeGreaterThan(2);
  expect(figures.filter((figure) => !measured!.includes(figure))).toEqual([]);
});

test("every promise in security.md has a test that exists, and the table of tests names only promises there", () => {
  const text = readFileSync(join(ROOT, "docs/reference/security.md"), "utf8");
  const [lists, table] = text.split("\n## Tests\n");
  // Promises are numbered in each section, and the table calls them by both, such as "Local users 3".
  const promises = lists!.split("\n## ").flatMap((section) => {
    const title = section.split("\n")[0]!;
    return [...section.matchAll(/^(\d+)\. /gm)].map(([, number]) => `${title} ${number}`);
  });
  expect(promises.length).toBeGreaterThan(90);
  expect(new Set(promises).size).toBe(promises.length);
  const rows = table!.match(/^\| (?!promise |---).*$/gm) ?? [];
  const tests = rows.map((row) => {
    const [, promise, title, path] = /^\| (.+ \d+) \| ("[^"]+") \| `(test\/[^`]+)` \|$/.exec(row) ?? [];
    return { row, promise, exists: path !== undefined && hasTest(path, title!) };
  });
  expect(tests.filter(({ exists }) => !exists)).toEqual([]);
  expect([...new Set(tests.map(({ promise }) => promise))]).toEqual(promises);
});

/** Whether a test file contains a test with this title. `title` is in quotes, as in the source. */
function hasTest(path: string, title: string): boolean {
  if (!existsSync(join(ROOT, path))) return false;
  const source = readFileSync(join(ROOT, path), "utf8");
  return source.includes(title) || source.includes(`\`${title.slice(1, -1)}`);
}
