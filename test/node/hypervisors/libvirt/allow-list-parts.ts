/** Compares the allow-list with a schema of libvirt, and with sample machines. A part is named like `os/type@arch`. */

import type { XmlTree } from "../../../../node/hypervisors/libvirt/xml.ts";
import { HOSTS, type Rule, type Rules } from "../../../../node/hypervisors/libvirt/xml-rules.ts";
import type { SchemaElement } from "./relax-ng.ts";

/** `unlisted`: no rule names the part, so it is refused. Parts that a rule refuses or leaves to the host are left out. */
export type Part = { name: string; verdict: "allowed" | "unlisted" };

/** Returns the parts within an element. A keyword that no rule allows is a part too, such as `os/type@arch=z80`. */
export function* partsOf(element: SchemaElement, all: readonly Rules[], path = ""): Generator<Part> {
  const rules = rulesFor(element, all, path);
  if (rules.length > 0 && path !== "") yield { name: path, verdict: "allowed" };
  if (rules.every(({ isOpaque }) => isOpaque)) return;
  for (const [key, keywords] of element.attributes) {
    const name = `${path}@${key}`;
    const patterns = rules.flatMap(({ attributes }) => attributes?.[key] ?? []);
    if (patterns.includes(HOSTS)) continue;
    yield { name, verdict: patterns.length > 0 ? "allowed" : "unlisted" };
    for (const keyword of patterns.length > 0 ? keywords : [])
      if (!patterns.some((pattern) => keyword.match(pattern)))
        yield { name: `${name}=${keyword}`, verdict: "unlisted" };
  }
  for (const [key, child] of element.children) {
    const name = path === "" ? key : `${path}/${key}`;
    const own = new Set(rules.flatMap(({ children }) => children?.[key] ?? []));
    if (own.size === 0) yield { name, verdict: "unlisted" };
    else yield* partsOf(child, [...own], name);
  }
}

/** Tries each keyword of each attribute on the functions that choose a rule. */
function rulesFor({ attributes }: SchemaElement, all: readonly Rules[], path: string): Rule[] {
  const forms = [...attributes].flatMap(([key, keywords]) => [...keywords].map((word) => ({ [key]: word })));
  const name = path.split("/").at(-1)!;
  const samples = [{}, ...forms].map((form): XmlTree => ({ name, attributes: form, children: [], text: "" }));
  return all
    .flatMap((rules) => (typeof rules === "function" ? samples.map(rules) : [rules]))
    .filter(({ refusal, isHosts }) => refusal === undefined && !isHosts);
}

/** Returns the names of the parts that a machine has. */
export function namesIn({ attributes, children }: XmlTree, path = ""): string[] {
  return [
    path,
    ...Object.keys(attributes).map((key) => `${path}@${key}`),
    ...children.flatMap((child) => namesIn(child, path === "" ? child.name : `${path}/${child.name}`)),
  ];
}

/** Reads names with white space between them. As in a shell, `a/{b,c}` stands for `a/b` and `a/c`. */
export function expanded(text: string): string[] {
  return (text.match(/\S+/g) ?? []).flatMap((name) => {
    const [braces, choices = ""] = /\{([^{}]*)\}/.exec(name) ?? [];
    return braces === undefined
      ? name
      : choices.split(",").flatMap((choice) => expanded(name.replace(braces, choice)));
  });
}
