import { describe, expect, it } from "vitest";
import { parseXlSyntax, XlSyntaxError, type XlValue } from "../../../../node/hypervisors/xen/xl-syntax.ts";
import * as fc from "../../../properties.ts";

function valuesOf(text: string): Record<string, XlValue> {
  return Object.fromEntries(parseXlSyntax(text).map(({ key, value }) => [key, value]));
}

function problemOf(text: string): string {
  try {
    parseXlSyntax(text);
  } catch (error) {
    if (error instanceof XlSyntaxError) return `${error.line}: ${error.message}`;
    throw error;
  }
  return "none";
}

describe("when the text of an xl configuration is read", () => {
  it("an xl configuration may have either kind of quotes, numbers in three bases, and comments", () => {
    const text = `# a comment
name = "web" # another one
extra='root=/dev/xvda1 # no comment'; memory = 1024
vcpus=0x2
mode = 010
offset = -3
`;
    expect(valuesOf(text)).toEqual({
      name: "web",
      extra: "root=/dev/xvda1 # no comment",
      memory: 1024,
      vcpus: 2,
      mode: 8,
      offset: -3,
    });
  });

  it("a list in an xl configuration may span several lines, end with a comma, and contain other lists", () => {
    const text = `disk = [
  'a',   # the first
  "b",
]
empty = []
cpus = [ [0, 1], 2 ]`;
    expect(valuesOf(text)).toEqual({ disk: ["a", "b"], empty: [], cpus: [[0, 1], 2] });
  });

  it("a text in an xl configuration may have the escapes of C", () => {
    expect(valuesOf(String.raw`a = "x\"y\\z\n\101\x42"`)).toEqual({ a: 'x"y\\z\nAB' });
  });

  it("the name of a setting in an xl configuration is read in small letters", () => {
    expect(valuesOf("Memory = 1024\nvif.default.bridge = 'br0'")).toEqual({
      memory: 1024,
      "vif.default.bridge": "br0",
    });
  });

  it("a line of an xl configuration may end as on any system, and have non-breaking spaces", () => {
    for (const end of ["\n", "\r\n", "\r"])
      expect(valuesOf(["# a comment", "a\u00A0=\u00A01", "b = [ 'x',", "  'y' ]", ""].join(end))).toEqual({
        a: 1,
        b: ["x", "y"],
      });
  });

  it("`+=` in an xl configuration adds to a text or a list, and a later value replaces an earlier one", () => {
    expect(valuesOf("a='x'\na+='y'\nb=['1']\nb+=['2']\nc=1\nc=2")).toEqual({ a: "xy", b: ["1", "2"], c: 2 });
  });

  it("a setting in an xl configuration has the right line number, also after a list of several lines", () => {
    expect(parseXlSyntax("a = [\n1,\n2\n]\n\nb = 1\n").map(({ key, line }) => [key, line])).toEqual([
      ["a", 1],
      ["b", 6],
    ]);
  });

  it.each([
    ["a text that does not end", 'a = 1\nb = "x', "2: a string lacks its closing quote"],
    ["a text over two lines", 'a = "x\ny"', "1: a string lacks its closing quote"],
    ["a list that does not end", "a = [ 1, 2", '1: "," or "]" is expected in this list'],
    ["two values", "a = 1 2", "1: something follows the value of a; xl has no expressions"],
    ["an expression", "import os\na = 1", '1: "=" is missing after import'],
    [
      "a word for a value",
      "a = True",
      "1: a value must be a string in quotes, a number, or a list in brackets",
    ],
    [
      "the quotes of a word processor",
      "a = \u201Cx\u201D",
      "1: \u201C is not a quote that xl reads: write \" or '",
    ],
    ["a setting without a name", "\n= 1", "2: the name of a setting is expected here"],
    [
      "an escape that xl does not have",
      String.raw`a = "\q"`,
      String.raw`1: the escape \q is not valid in xl`,
    ],
    ["lists that are nested too deeply", `a = ${"[".repeat(50)}`, "1: lists are nested too deeply"],
  ])("an xl configuration with %s is refused, with its line", (_what, text, problem) => {
    expect(problemOf(text)).toBe(problem);
  });

  it("texts and numbers in an xl configuration read back unchanged, and every error has a line number", async () => {
    const quoted = (text: string): string => `"${text.replace(/[\\"]/g, "\\$&").replaceAll("\n", "\\n")}"`;
    await fc.assert(
      fc.property(fc.array(fc.oneof(fc.string(), fc.nat())), (values) => {
        const list = values.map((value) => (typeof value === "number" ? String(value) : quoted(value)));
        expect(valuesOf(`a = [ ${list.join(",\n")} ]`)).toEqual({ a: values });
      }),
    );
    await fc.assert(
      fc.property(fc.string({ unit: fc.constantFrom(..."ab=[],\"'\\#\n;+ 1x") }), (text) => {
        expect(problemOf(text)).toMatch(/^(?:none|\d+: .*)$/);
      }),
    );
  });
});
