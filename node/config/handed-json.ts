/**
 * Parses hand-written JSON. Accepts comments, trailing commas, Unicode spaces pasted from web pages, and duplicate
 * sections. Errors give the line number and, if possible, a correction.
 */

import { isDeepStrictEqual } from "node:util";
import { LOST_LETTER, lostLetterAt } from "../system/handed-text.ts";
import { isRecord } from "../system/json-object.ts";

/** A key that appears twice in one object, with different values. The last value counts. */
export type Repeated = { readonly path: readonly string[]; readonly lines: readonly [number, number] };

export type HandedJson = {
  value: unknown;
  repeated: readonly Repeated[];
  /**
   * The value as `JSON.parse` would read it, with only the last of two sections of the same name. Absent if no key is
   * repeated.
   */
  lastOnly?: unknown;
};

/** Matches blanks, comments, and the invisible characters that texts from web pages contain. */
const BLANKS = /(?:[\s\u200B-\u200D\u2060]|\/\/[^\n]*|\/\*[\s\S]*?\*\/)*/y;
const TEXT = /"(?:[^"\\\n]|\\.)*"/y;
/** A word without quotes. It ends at a blank, a separator or a comment. */
const WORD = /(?:(?!\/[/*])[^\s,;{}[\]"])+/y;
const NUMBER = /^-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?$/;
const QUOTE = /^[“”„«»‘’'`]/;
const WORDS: ReadonlyMap<string, unknown> = new Map<string, unknown>([
  ["true", true],
  ["false", false],
  ["null", null],
]);

/** Parses JSON that a user wrote. Throws SyntaxError, with the line. */
export function parseHandedJson(text: string): unknown {
  return readHandedJson(text).value;
}

/** Like `parseHandedJson`, and also says which keys appear twice. */
export function readHandedJson(text: string): HandedJson {
  const reader = new Reader(text, { joinsSections: true });
  const value = reader.whole();
  if (!reader.hasTwice) return { value, repeated: [] };
  const lastOnly = new Reader(text, { joinsSections: false }).whole();
  return { value, repeated: reader.repeated, lastOnly };
}

class Reader {
  readonly repeated: Repeated[] = [];
  hasTwice = false;
  readonly #text: string;
  readonly #joinsSections: boolean;
  /** For each object, the lines of its keys. */
  readonly #lines = new WeakMap<object, ReadonlyMap<string, number>>();
  #at = 0;

  constructor(text: string, { joinsSections }: { joinsSections: boolean }) {
    // Old Mac files end their lines with \r alone.
    this.#text = text.includes("\n") ? text.replaceAll("\r\n", "\n") : text.replaceAll("\r", "\n");
    this.#joinsSections = joinsSections;
  }

  whole(): unknown {
    if (this.#sign() === "") throw new SyntaxError("it is empty: {} stands for all defaults");
    const value = this.#value([]);
    const next = this.#sign();
    if (next === "") return value;
    if (next === "{") this.#fail("a second { } begins: put its settings into the first one");
    if (next === ":") this.#fail("a { is missing before the first setting, and a } after the last one");
    return this.#fail(`unexpected text after the end of the JSON: ${this.#shown()}`);
  }

  #value(path: readonly string[]): unknown {
    const sign = this.#sign();
    if (sign === "{") return this.#object(path);
    if (sign === "[") return this.#list(path);
    if (sign === '"') return this.#string();
    const begin = this.#at;
    const word = this.#take(WORD);
    if (word !== undefined && NUMBER.test(word)) return Number(word);
    if (word !== undefined && WORDS.has(word)) return WORDS.get(word);
    this.#at = begin;
    return this.#failWord(word, "a value is missing");
  }

  #object(path: readonly string[]): Record<string, unknown> {
    const found = new Map<string, unknown>();
    const lines = new Map<string, number>();
    this.#entries("}", () => {
      const line = this.#line();
      if (this.#sign() !== '"') this.#failKey();
      const key = this.#string();
      if (!this.#has(":")) this.#fail(`a colon is missing after "${key}"`);
      const here = [...path, key];
      const value = this.#value(here);
      const isTwice = found.has(key);
      found.set(key, isTwice ? this.#second(here, [found.get(key), value], [lines.get(key)!, line]) : value);
      lines.set(key, line);
    });
    const object = Object.fromEntries(found);
    this.#lines.set(object, lines);
    return object;
  }

  #list(path: readonly string[]): unknown[] {
    const values: unknown[] = [];
    this.#entries("]", () => values.push(this.#value([...path, String(values.length)])));
    return values;
  }

  /** Reads the comma-separated entries from an opening bracket to the closing bracket `end`. */
  #entries(end: "}" | "]", read: () => void): void {
    const begin = this.#line();
    this.#at += 1;
    for (let count = 0; ; count += 1) {
      const endOfLast = this.#line();
      const hasComma = this.#has(",");
      if (this.#has(end)) return;
      if (this.#sign() === "")
        throw new SyntaxError(`line ${begin}: its ${end === "}" ? "{" : "["} is never closed with ${end}`);
      if (hasComma && count === 0) this.#fail("a value is missing before the comma");
      if (!hasComma && count > 0) {
        if (/[\]}:]/.test(this.#sign()))
          this.#fail(`found ${this.#sign()} where a comma or ${end} is expected`);
        throw new SyntaxError(`line ${endOfLast}: a comma is missing before ${this.#shown()}`);
      }
      read();
    }
  }

  #string(): string {
    const text = this.#take(TEXT);
    if (text === undefined) return this.#fail("a string lacks its closing quote");
    this.#refuseLost(text);
    try {
      return JSON.parse(text) as string;
    } catch {
      this.#at -= text.length;
      const isControl = /\p{Cc}/u.test(text);
      return this.#fail(
        isControl
          ? `${text} contains a tab or another control character`
          : `in ${text} write \\\\ for each \\`,
      );
    }
  }

  /**
   * Returns the value of a key that appears twice. Sections are merged, because the user meant both. Of other values
   * the last one counts, as for `JSON.parse`.
   */
  #second(
    path: readonly string[],
    [before, value]: readonly [unknown, unknown],
    lines: readonly [number, number],
  ): unknown {
    this.hasTwice = true;
    if (!this.#joinsSections) return value;
    if (!isRecord(before) || !isRecord(value)) {
      if (!isDeepStrictEqual(before, value)) this.repeated.push({ path, lines });
      return value;
    }
    const [linesBefore, linesNow] = [this.#lines.get(before)!, this.#lines.get(value)!];
    const entries = Object.entries(value).map(([key, inner]) => {
      if (!Object.hasOwn(before, key)) return [key, inner] as const;
      const both = [linesBefore.get(key)!, linesNow.get(key)!] as const;
      return [key, this.#second([...path, key], [before[key], inner], both)] as const;
    });
    const joined = Object.fromEntries([...Object.entries(before), ...entries]);
    this.#lines.set(joined, new Map([...linesBefore, ...linesNow]));
    return joined;
  }

  #failKey(): never {
    const word = this.#match(WORD);
    if (word !== undefined && /^\d/.test(word))
      this.#fail("write numbers with a decimal point: 0.5 and not 0,5");
    return this.#failWord(word?.replace(/[:=].*/, ""), "the name of a setting is missing");
  }

  /** Throws a syntax error for an unexpected word in place of a value or a key. */
  #failWord(word: string | undefined, missing: string): never {
    if (word === undefined) return this.#fail(missing);
    this.#refuseLost(word);
    const [quote] = /^```/.test(word) ? [] : (QUOTE.exec(word) ?? []);
    if (quote !== undefined) this.#fail(`found ${quote} where JSON needs a straight double quote (")`);
    if (word.startsWith("```")) this.#fail("delete the lines with ```, which are not JSON");
    if (word.startsWith("#")) this.#fail("comments begin with // and not with #");
    if (/^(?:true|yes|on)$/i.test(word)) this.#fail(`write true in place of ${word}`);
    if (/^(?:false|no|off)$/i.test(word)) this.#fail(`write false in place of ${word}`);
    if (/^[+\d.]/.test(word) && Number.isFinite(Number(word)))
      this.#fail(`write ${Number(word)} in place of ${word}`);
    return this.#fail(`${word} needs double quotes: "${word}"`);
  }

  #refuseLost(text: string): void {
    if (lostLetterAt(text) !== undefined) this.#fail(LOST_LETTER);
  }

  /** The next character that is neither a blank nor a comment; empty at the end of the text. */
  #sign(): string {
    this.#take(BLANKS);
    if (this.#text.startsWith("/*", this.#at)) this.#fail("a comment without its closing */");
    return this.#text.charAt(this.#at);
  }

  #has(sign: string): boolean {
    if (this.#sign() !== sign) return false;
    this.#at += 1;
    return true;
  }

  #match(pattern: RegExp): string | undefined {
    pattern.lastIndex = this.#at;
    return pattern.exec(this.#text)?.[0];
  }

  #take(pattern: RegExp): string | undefined {
    const found = this.#match(pattern);
    this.#at += found?.length ?? 0;
    return found;
  }

  #shown(): string {
    return this.#match(TEXT) ?? this.#match(WORD) ?? this.#sign();
  }

  #line(): number {
    return this.#text.slice(0, this.#at).split("\n").length;
  }

  #fail(message: string): never {
    throw new SyntaxError(`line ${this.#line()}: ${message}`);
  }
}
