/**
 * Applies an allow-list to XML from another host. A rule names the attributes, the text and the children that an element may
 * have, and everything else is refused. A rule can also say that a part belongs to the host. Such a part is accepted with
 * any value, because it never reaches this host's libvirt. domain-rules.ts has the list.
 */

import { type Obstacle, TAKE_OUT } from "./obstacle.ts";
import { treeOf, type XmlElement, type XmlTree } from "./xml.ts";

/** Use this instead of a pattern for an attribute whose value each host chooses itself. */
export const HOSTS = "host's";

export type Rule = {
  attributes?: Readonly<Record<string, RegExp | typeof HOSTS>>;
  /** The pattern of the element's text. Without it, the element has no text. */
  text?: RegExp;
  children?: Readonly<Record<string, Rules>>;
  /** The parent may have several such elements. */
  repeats?: boolean;
  /** The element may declare namespace prefixes. */
  hasPrefixes?: boolean;
  /** The children are data of other programs. libvirt stores them and does not read them. */
  isOpaque?: boolean;
  /** Each host chooses this whole element itself. */
  isHosts?: boolean;
  /** The values of `HOSTS` attributes on a host that has not chosen any. */
  defaults?: Readonly<Record<string, string>>;
  /** For repeated elements: whether `arriving` inherits the host-specific parts of `own`, the earlier element here. */
  takesFrom?(arriving: XmlTree, own: XmlTree): boolean;
  /** The element is refused, for this reason. */
  refusal?: { why: string; remedy?: string };
};

/** A function chooses among several rules for elements of one name, for example by their `type`. */
export type Rules = Rule | ((element: XmlTree) => Rule);

const UNKNOWN: Rule = { refusal: { why: "Sojourn cannot move it yet" } };
const PREFIX = /^xmlns:[\w.-]+$/;
/** Attributes that name a file or a socket wherever libvirt has them. */
const PATHS = new Set(["path", "file", "socket", "tap", "vhost", "rendernode", "evdev", "logFile", "dir"]);

/** Finds each part of the element that the rule does not allow. */
export function* ruleObstacles(element: XmlElement, rule: Rule): Generator<Obstacle> {
  const because = (why: string, remedy = TAKE_OUT): Obstacle => ({ element, why, remedy });
  if (rule.refusal !== undefined) return yield because(rule.refusal.why, rule.refusal.remedy);
  if (rule.isHosts) return;
  for (const [key, value] of Object.entries(element.attributes)) {
    const pattern = entryOf(rule.attributes, key);
    if (pattern === HOSTS || pattern?.test(value) || (rule.hasPrefixes && PREFIX.test(key))) continue;
    if (PATHS.has(key) || value.startsWith("/")) yield because("it names a file of this host");
    else if (pattern === undefined) yield because(`Sojourn cannot move its attribute ${key} yet`);
    else yield because(`Sojourn cannot move it with this value of ${key}`);
  }
  if (!(rule.text?.test(element.text) ?? element.text.trim() === ""))
    yield because("Sojourn cannot move it with this text");
  if (rule.isOpaque) return;
  const seen = new Set<string>();
  for (const child of element.children) {
    const its = ruleOf(child, rule);
    yield* ruleObstacles(child, its);
    // Refuse a duplicate element: XML readers differ in which of the two they use.
    if (seen.has(child.name) && !its.repeats && !its.isHosts)
      yield { element: child, why: `<${element.name}> has a second <${child.name}>`, remedy: TAKE_OUT };
    seen.add(child.name);
  }
}

/**
 * Replaces the element's host-specific parts with those of `own`, the same element as this host last had it. `arriving`
 * must have passed `ruleObstacles`.
 */
export function withHostParts(arriving: XmlTree, rule: Rule, own?: { tree: XmlTree; rule: Rule }): XmlTree {
  if (rule.isOpaque) return arriving;
  const isHosts = (key: string, { attributes }: Rule): boolean => entryOf(attributes, key) === HOSTS;
  const attributes = Object.fromEntries([
    ...Object.entries(arriving.attributes).filter(([key]) => !isHosts(key, rule)),
    ...Object.entries(rule.defaults ?? {}).filter(([key]) => own === undefined || !isHosts(key, own.rule)),
    ...Object.entries(own?.tree.attributes ?? {}).filter(([key]) => isHosts(key, own!.rule)),
  ]);
  if (rule.text !== undefined) return treeOf(arriving.name, attributes, arriving.text);
  const owns = own?.tree.children.map((tree) => ({ tree, rule: ruleOf(tree, own.rule) })) ?? [];
  const chosen = owns.filter((each) => each.rule.isHosts).map(({ tree }) => tree);
  const children = arriving.children.flatMap((child) => {
    const its = ruleOf(child, rule);
    if (its.isHosts || chosen.some(({ name }) => name === child.name)) return [];
    const same = owns.find(
      ({ tree }) => tree.name === child.name && (its.takesFrom?.(child, tree) ?? !its.repeats),
    );
    return withHostParts(child, its, same);
  });
  return treeOf(arriving.name, attributes, [...children, ...chosen]);
}

function ruleOf(child: XmlTree, parent: Rule): Rule {
  const rules = entryOf(parent.children, child.name) ?? UNKNOWN;
  return typeof rules === "function" ? rules(child) : rules;
}

/** Looks up an own property only: the name may be `constructor`, which every object inherits. */
function entryOf<Entry>(table: Readonly<Record<string, Entry>> | undefined, name: string): Entry | undefined {
  return table !== undefined && Object.hasOwn(table, name) ? table[name] : undefined;
}

/** A number, keyword or id. Slashes and commas are excluded, so it cannot be a path or inject a QEMU option. */
export const WORD = /^[\w.:+-]*$/;
/** A user-chosen name, such as a network's. It cannot contain a slash. */
export const NAME = /^[^/\p{Cc}]*$/u;
/** A set of processors or NUMA nodes, such as `0-3,^2`. */
export const CPU_SET = /^[\d,^ -]*$/;
export const ANY_TEXT = /^/;
export const HOSTS_ELEMENT: Rule = { isHosts: true };

/** `values`: the allowed values, with spaces between them. */
export function oneOf(values: string): RegExp {
  return new RegExp(`^(?:${values.replaceAll(".", "\\.").replaceAll(" ", "|")})$`);
}

/** Builds a record that maps each of the space-separated `names` to `entry`. */
export function each<const Entry>(names: string, entry: Entry): Record<string, Entry> {
  return Object.fromEntries((names.match(/\S+/g) ?? []).map((name) => [name, entry]));
}

/** Makes an element's rule. Each attribute in `words` must match `WORD`. `more` adds attributes and other fields. */
export function element(words: string, more: Rule = {}): Rule {
  return { ...more, attributes: { ...each(words, WORD), ...more.attributes } };
}

/** Like `element`, but the element may repeat. */
export function elements(words: string, more: Rule = {}): Rule {
  return { ...element(words, more), repeats: true };
}

export function refused(why: string, remedy: string = TAKE_OUT): Rule {
  return { refusal: { why, remedy } };
}
