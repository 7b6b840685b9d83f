import { expect, test } from "vitest";
import { parseHandedJson, readHandedJson } from "../../../node/config/handed-json.ts";
import { decodeText } from "../../../node/system/handed-text.ts";

const VALUE = { name: "Büro // 1", list: [1, 2], path: "a,]" };
const TEXT = JSON.stringify(VALUE, null, 2);

/** Swaps the two octets of each character, to get UTF-16 with the other byte order. */
function swapped(text: string): Buffer {
  return Buffer.from(text, "utf16le").swap16();
}

test.each([
  ["UTF-8", Buffer.from(TEXT)],
  ["UTF-8 with a byte-order mark", Buffer.from(`\uFEFF${TEXT}`)],
  ["UTF-16 with a byte-order mark", Buffer.from(`\uFEFF${TEXT}`, "utf16le")],
  ["UTF-16 without a byte-order mark", Buffer.from(TEXT, "utf16le")],
  ["big-endian UTF-16", swapped(`\uFEFF${TEXT}`)],
  ["big-endian UTF-16 without a byte-order mark", swapped(TEXT)],
  ["UTF-8 with Windows line ends", Buffer.from(TEXT.replaceAll("\n", "\r\n"))],
])("a user's JSON file in %s can be read", (_, bytes) => {
  expect(parseHandedJson(decodeText(bytes))).toEqual(VALUE);
});

test.each([
  ["a comma behind the last value", '{ "a": [1, 2, ], "b": "x,}", }'],
  ["comments in any place", '// one\n{ "a": [1, /* two */ 2], // "three"\n "b": "x,}" } // four'],
  ["a comma before a comment", '{ "a": [1, 2], "b": "x,}", // the last\n}'],
  ["special spaces, as copied from a web page", '{\u00A0"a": [1,\u20032], "b": "x,}" }'],
])("a user's JSON file may have %s", (_, text) => {
  expect(parseHandedJson(text)).toEqual({ a: [1, 2], b: "x,}" });
});

test.each([
  ["", "it is empty"],
  ['{\n "a": “b” }', "line 2: found “ where JSON needs a straight double quote"],
  ["{ 'a': 1 }", "line 1: found ' where"],
  ['{ "a": 1\n\n"b": 2 }', 'line 1: a comma is missing before "b"'],
  ['{ "a": 1,5 }', "0.5 and not 0,5"],
  ['{ "a" = 1 }', 'a colon is missing after "a"'],
  ["```json\n{}\n```", "line 1: delete the lines with ```"],
  ["{ name: 1 }", 'name needs double quotes: "name"'],
  ['{ "a": 50MiB }', '50MiB needs double quotes: "50MiB"'],
  ['{ "a": yes }', "write true in place of yes"],
  ['{ "a": .5 }', "write 0.5 in place of .5"],
  ['{\n"a": {\n"b": 1\n}', "line 1: its { is never closed with }"],
  ['{ "a": [1 } }', "found } where a comma or ] is expected"],
  ['{ "a": "b }', "a string lacks its closing quote"],
  ['{ "a": "C:\\srv" }', "write \\\\ for each \\"],
  ['"a": 1', "a { is missing before the first setting"],
  ['{ "a": 1 } }', "unexpected text after the end of the JSON: }"],
  ['{ "a": 1 /* b }', "a comment without its closing */"],
])("the JSON text %j is refused, and the error names the mistake", (text, reason) => {
  expect(() => parseHandedJson(text)).toThrow(reason);
});

test("a letter in an old code page is refused with its line, unless it stands in a comment", () => {
  const text = '{\n  "name": "Büro"\n}';
  expect(() => parseHandedJson(decodeText(Buffer.from(text, "latin1")))).toThrow(/^line 2: .*iconv/);
  const comment = '// für alle\n{ "name": "a" }';
  expect(parseHandedJson(decodeText(Buffer.from(comment, "latin1")))).toEqual({ name: "a" });
});

test("an object that stands twice becomes one, and a value that stands twice is reported with its lines", () => {
  const text = '{ "a": { "x": 1, "y": 1 },\n"a": { "y": 2, "z": 3 },\n"b": [1],\n"b": [1] }';
  expect(readHandedJson(text)).toEqual({
    value: { a: { x: 1, y: 2, z: 3 }, b: [1] },
    repeated: [{ path: ["a", "y"], lines: [1, 2] }],
    lastOnly: JSON.parse(text),
  });
  expect(readHandedJson("{}")).toEqual({ value: {}, repeated: [] });
});

test("each value is the same as with JSON.parse", () => {
  const text = '[1e3, -0.5, 0, true, null, "\\u00e4\\n\\"", "", {}, [], { "__proto__": { "a": 1 } }]';
  expect(parseHandedJson(text)).toEqual(JSON.parse(text));
  expect(parseHandedJson(text.replaceAll(" ", "\r"))).toEqual(JSON.parse(text));
});
