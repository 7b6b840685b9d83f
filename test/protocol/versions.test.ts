import { readFileSync } from "node:fs";
import { expect, test } from "vitest";
import { RELEASE } from "../../node/version.ts";
import { gapBetween, releaseUpTo060 } from "../../protocol/versions.ts";

const HISTORY = [
  releaseUpTo060("0.4.0"),
  releaseUpTo060(),
  { version: "0.7.0", oldest: "0.6.0" },
  { version: "0.9.0", oldest: "0.7.0" },
  { version: "0.10.0", oldest: "0.9.0" },
  { version: "1.0.0-rc.1", oldest: "0.10.0" },
  { version: "1.1.0", oldest: "1.0.0" },
].map((release) => ({ ...release, name: `host of ${release.version}` }));

test("a release works with the one before it and no further back, whichever host asks", () => {
  for (const [place, newer] of HISTORY.entries())
    for (const [before, older] of HISTORY.slice(0, place + 1).entries()) {
      const { version, oldest } = newer;
      const gap = place - before > 1 ? { older: older.name, newer: newer.name, version, oldest } : undefined;
      expect([gapBetween(older, newer), gapBetween(newer, older)]).toEqual([gap, gap]);
    }
});

test("this version names the release before it as the oldest that it works with", () => {
  const changelog = readFileSync(new URL("../../CHANGELOG.md", import.meta.url), "utf8");
  const [own, before] = [...changelog.matchAll(/^## (\d+\.\d+)\.0\b/gm)].map(([, release]) => release);
  expect(RELEASE.version).toMatch(new RegExp(`^${own}\\.`));
  expect(RELEASE.oldest).toBe(`${before}.0`);
});
