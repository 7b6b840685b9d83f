/**
 * Reads the XML with which libvirt describes a domain. It knows what libvirt prints: elements, attributes and text, but no
 * document types. Each element has its line, for messages, and its place in the text, so that a part of it can be replaced.
 */

import { badSpec } from "../errors.ts";

export type XmlElement = {
  name: string;
  attributes: Readonly<Record<string, string>>;
  children: readonly XmlElement[];
  /** The element's own text, without its children. */
  text: string;
  /** The number of the line in which the element begins. `words` is the text of that line. */
  line: number;
  words: string;
  /** The element's place in the whole text. */
  start: number;
  end: number;
};

const DEPTH_MAX = 32;
const TOKEN =
  /<!--[\s\S]*?-->|<\?[\s\S]*?\?>|<\/([\w:.-]+)\s*>|<([\w:.-]+)((?:\s+[\w:.-]+\s*=\s*(?:'[^'<]*'|"[^"<]*"))*)\s*(\/?)>|[^<]+/gy;
const ATTRIBUTE = /([\w:.-]+)\s*=\s*(?:'([^']*)'|"([^"]*)")/g;
const ENTITIES: Readonly<Record<string, string>> = { lt: "<", gt: ">", amp: "&", quot: '"', apos: "'" };

type Open = XmlElement & { children: XmlElement[] };

/** Returns the outermost element. Throws HYPERVISOR_BAD_SPEC. */
export function parseXml(text: string): XmlElement {
  const root: Open = {
    name: "",
    attributes: {},
    children: [],
    text: "",
    line: 1,
    words: "",
    start: 0,
    end: 0,
  };
  const open = [root];
  let [line, lineStart, at] = [1, 0, 0];
  while (at < text.length) {
    TOKEN.lastIndex = at;
    const token = TOKEN.exec(text);
    const within = open.at(-1)!;
    if (token === null || open.length > DEPTH_MAX)
      throw badSpec("config", `its XML is wrong in line ${line}`);
    const [whole, closed, name, attributes = "", isEmpty] = token;
    const end = at + whole.length;
    if (closed !== undefined) {
      if (closed !== within.name) throw badSpec("config", `its XML is wrong in line ${line}: ${whole}`);
      within.end = end;
      open.pop();
    } else if (name !== undefined) {
      const words = text.slice(lineStart, text.indexOf("\n", at) >>> 0).trim();
      const found: Open = {
        name,
        attributes: attributesOf(attributes),
        children: [],
        text: "",
        line,
        words,
        start: at,
        end,
      };
      within.children.push(found);
      if (isEmpty === "") open.push(found);
    } else if (!whole.startsWith("<")) within.text += plain(whole);
    for (let next = whole.indexOf("\n"); next >= 0; next = whole.indexOf("\n", next + 1)) {
      line++;
      lineStart = at + next + 1;
    }
    at = end;
  }
  const [first, ...others] = root.children;
  if (first === undefined || others.length > 0 || open.length !== 1)
    throw badSpec("config", "its XML is not complete");
  return first;
}

/** Returns the descendants of `element` at the path `names`, such as `devices`, `disk`. */
export function elementsAt(element: XmlElement, ...names: readonly string[]): readonly XmlElement[] {
  const [name, ...more] = names;
  if (name === undefined) return [element];
  return element.children
    .filter((child) => child.name === name)
    .flatMap((child) => elementsAt(child, ...more));
}

/** Returns the text of the first element at the path `names`, or "". */
export function textAt(element: XmlElement, ...names: readonly string[]): string {
  return elementsAt(element, ...names)[0]?.text.trim() ?? "";
}

/** Returns an attribute of the first element at the path `names`, or "". */
export function attributeAt(element: XmlElement, attribute: string, ...names: readonly string[]): string {
  return elementsAt(element, ...names)[0]?.attributes[attribute] ?? "";
}

/** Replaces the elements in `text` by the given texts. */
export function replaced(text: string, changes: readonly { element: XmlElement; by: string }[]): string {
  const inOrder = [...changes].sort((one, other) => other.element.start - one.element.start);
  return inOrder.reduce(
    (all, { element, by }) => all.slice(0, element.start) + by + all.slice(element.end),
    text,
  );
}

/** Escapes a value for an XML attribute in single quotes. */
export function escaped(value: string): string {
  const names: Record<string, string> = { "&": "&amp;", "<": "&lt;", ">": "&gt;", "'": "&apos;" };
  return value.replaceAll(/[&<>']/g, (sign) => names[sign]!);
}

function attributesOf(text: string): Record<string, string> {
  return Object.fromEntries(
    [...text.matchAll(ATTRIBUTE)].map(([, name = "", single, double]) => [
      name,
      plain(single ?? double ?? ""),
    ]),
  );
}

function plain(text: string): string {
  return text.replaceAll(/&(?:#x([0-9a-f]+)|#(\d+)|(\w+));/gi, (whole, hex, decimal, name) => {
    if (name !== undefined) return ENTITIES[name] ?? whole;
    const code = hex === undefined ? Number(decimal) : Number.parseInt(hex, 16);
    return code <= 0x10ffff ? String.fromCodePoint(code) : whole;
  });
}
