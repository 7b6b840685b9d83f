/** Compares all that scripts, programs and people can use with what the released versions had. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { startTestHttp } from "../node/api/http/test-http.ts";
import { brokenLines, interfaceLines } from "./interface-lines.ts";

const ROOT = join(import.meta.dirname, "..", "..");

test.each(["de56945", "5344a258", "b772e3d4", "e5120dfa"])(
  "what ran against %s runs on: commands, settings, errors, RPC methods, HTTP",
  async (version) => {
    const released = readFileSync(join(import.meta.dirname, `${version}.txt`), "utf8")
      .trim()
      .split("\n");
    await using http = await startTestHttp({});
    const { json } = await http.ask("/openapi.json", { role: "none" });
    const today = await interfaceLines(ROOT, json);
    const compared = released.filter((line) => !line.startsWith("metric "));
    expect(compared.length).toBeGreaterThan(1000);
    expect(brokenLines(compared, today)).toEqual([]);
  },
);

test("a lost field, value or option counts as broken, and so does a parameter that is newly needed", () => {
  const released = ["param move object", "param move.to needed", "param move.way = 1", "command move --to="];
  const today = ["param move object", "param move.way = 2", "param move.way needed", "param new.to needed"];
  expect(brokenLines(released, today)).toEqual([
    "lost: param move.way = 1",
    "lost: command move --to=",
    "new: param move.way needed",
  ]);
});
