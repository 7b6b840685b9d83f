/**
 * Reads and writes libvirt's domain XML. Parsed elements keep their line number, for messages, and their offsets. The
 * output has only elements, attributes and text, so that every parser reads the same tree from it.
 */

import {
  parseXml as parseDocument,
  XmlDocumentType,
  XmlElement as XmlElementNode,
  XmlError,
  XmlText,
} from "@rgrove/parse-xml";
import { badSpec } from "../errors.ts";

export type XmlTree = {
  name: string;
  attributes: Readonly<Record<string, string>>;
  children: readonly XmlTree[];
  /** The element's own text, without its children. */
  text: string;
  /** Only for mixed content: the text before each child, and after the last one. */
  between?: readonly string[];
};

export type XmlElement = Omit<XmlTree, "children"> & {
  children: readonly XmlElement[];
  /** The number of the line in which the element begins. `words` is the text of that line. */
  line: number;
  words: string;
  /** The element's place in the whole text. */
  start: number;
  end: number;
};

const DEPTH_MAX = 32;
/** Limited because the parser copies the text at each carriage return. libvirt prints them only in descriptions. */
const CARRIAGE_RETURNS_MAX = 2_000;
const ESCAPES: Readonly<Record<string, string>> = {
  "&": "&amp;",
  "<": "&lt;",
  ">": "&gt;",
  "'": "&apos;",
  "\t": "&#9;",
  "\n": "&#10;",
  "\r": "&#13;",
};

/** The latest results of `parseXml`. One look at a VM parses the same few texts many times, also while its guest is frozen. */
const parsed = new Map<string, XmlElement>();
const PARSED_MAX = 8;

/** Returns the outermost element. Throws HYPERVISOR_BAD_SPEC. */
export function parseXml(text: string): XmlElement {
  const element = parsed.get(text) ?? parseAnew(text);
  parsed.delete(text);
  parsed.set(text, element);
  if (parsed.size > PARSED_MAX) parsed.delete(parsed.keys().next().value!);
  return element;
}

function parseAnew(text: string): XmlElement {
  const lines = text.split("\n");
  let [line, nextLineStart, words] = [0, 0, ""];
  const read = (node: XmlElementNode, depth: number): XmlElement => {
    // Elements come in document order, so the line number only increases.
    for (; nextLineStart <= node.start; line++) {
      nextLineStart += lines[line]!.length + 1;
      words = lines[line]!.trim();
    }
    if (depth > DEPTH_MAX) throw badSpec("config", `the libvirt XML is nested too deeply in line ${line}`);
    const place = { line, words, start: node.start, end: Math.min(node.end, text.length) };
    const children: XmlElement[] = [];
    const between = [""];
    for (const child of node.children) {
      if (child instanceof XmlText) between[children.length] += child.text;
      if (!(child instanceof XmlElementNode)) continue;
      children.push(read(child, depth + 1));
      between.push("");
    }
    const own = between.join("");
    const isMixed = children.length > 0 && own.trim() !== "";
    const attributes = { ...node.attributes };
    return { name: node.name, attributes, children, text: own, ...(isMixed && { between }), ...place };
  };
  return read(rootOf(text), 1);
}

function rootOf(text: string): XmlElementNode {
  if (text.split("\r").length > CARRIAGE_RETURNS_MAX)
    throw badSpec("config", `the libvirt XML has more than ${CARRIAGE_RETURNS_MAX} carriage returns`);
  try {
    const { root, children } = parseDocument(text, { includeOffsets: true, preserveDocumentType: true });
    if (root !== null && !children.some((node) => node instanceof XmlDocumentType)) return root;
  } catch (error) {
    // The parser is recursive, so very deep nesting overflows the stack.
    if (error instanceof RangeError) throw badSpec("config", "the libvirt XML is nested too deeply");
    if (error instanceof XmlError)
      throw badSpec("config", `the libvirt XML is invalid in line ${error.line}`);
    throw error;
  }
  throw badSpec("config", "the libvirt XML has a DOCTYPE, which libvirt never writes");
}

/** Returns the tree as text, laid out as libvirt does it. */
export function writeXml(tree: XmlTree): string {
  return `${written(tree, "")}\n`;
}

function written({ name, attributes, children, text, between }: XmlTree, indent: string): string {
  const pairs = Object.entries(attributes).map(([key, value]) => ` ${key}='${escaped(value)}'`);
  const open = `<${name}${pairs.join("")}`;
  if (children.length === 0) return text === "" ? `${open}/>` : `${open}>${escapedText(text)}</${name}>`;
  const gaps = between?.map(escapedText) ?? [...children.map(() => `\n${indent}  `), `\n${indent}`];
  const inner = children.map((child, index) => gaps[index] + written(child, `${indent}  `));
  return `${open}>${inner.join("")}${gaps.at(-1)}</${name}>`;
}

function escaped(value: string): string {
  return value.replaceAll(/[&<>'\t\n\r]/g, (sign) => ESCAPES[sign]!);
}

function escapedText(text: string): string {
  return text.replaceAll(/[&<>\r]/g, (sign) => ESCAPES[sign]!);
}

/** Makes an element with text, or with children. */
export function treeOf(
  name: string,
  attributes: XmlTree["attributes"] = {},
  content: string | readonly XmlTree[] = "",
): XmlTree {
  if (typeof content === "string") return { name, attributes, children: [], text: content };
  return { name, attributes, children: content, text: "" };
}

/**
 * Returns a tree in which each descendant at the path `names` is replaced by what `change` returns: zero or more
 * elements.
 */
export function changedAt(
  tree: XmlTree,
  [name, ...more]: readonly string[],
  change: (element: XmlTree) => XmlTree | readonly XmlTree[],
): XmlTree {
  const children = tree.children.flatMap((child) => {
    if (child.name !== name) return child;
    return more.length === 0 ? change(child) : changedAt(child, more, change);
  });
  return treeOf(tree.name, tree.attributes, children);
}

type Parent<Child> = { name: string; children: readonly Child[] };

/** Returns the descendants of `element` at the path `names`, such as `devices`, `disk`. */
export function elementsAt<Tree extends Parent<Tree>>(
  element: Tree,
  ...names: readonly string[]
): readonly Tree[] {
  const [name, ...more] = names;
  if (name === undefined) return [element];
  return element.children
    .filter((child) => child.name === name)
    .flatMap((child) => elementsAt(child, ...more));
}

/** Returns the text of the first element at the path `names`, or "". */
export function textAt(element: XmlTree, ...names: readonly string[]): string {
  return elementsAt(element, ...names)[0]?.text.trim() ?? "";
}

/** Returns an attribute of the first element at the path `names`, or "". */
export function attributeAt(element: XmlTree, attribute: string, ...names: readonly string[]): string {
  return elementsAt(element, ...names)[0]?.attributes[attribute] ?? "";
}

/** Replaces the elements in `text` by the given texts. Only for text that this host's libvirt has printed. */
export function replaced(text: string, changes: readonly { element: XmlElement; by: string }[]): string {
  const inOrder = [...changes].sort((one, other) => other.element.start - one.element.start);
  return inOrder.reduce(
    (all, { element, by }) => all.slice(0, element.start) + by + all.slice(element.end),
    text,
  );
}
