/** Lists the elements and attributes that one of libvirt's RelaxNG schemas allows. */

import { readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { parseXml, type XmlTree } from "../../../../node/hypervisors/libvirt/xml.ts";

/** All the forms that an element may have in one place, merged. Each attribute has the keywords that it may be. */
export type SchemaElement = { attributes: Map<string, Set<string>>; children: Map<string, SchemaElement> };

type Definitions = Map<string, XmlTree[]>;

/** Returns the outermost element of the schema in `path`. */
export function readSchema(path: string): SchemaElement {
  const definitions: Definitions = new Map();
  addDefinitions(path, definitions);
  const top = newElement();
  for (const start of definitions.get("")!) collect(start, { element: top, definitions, within: [] });
  return [...top.children.values()][0]!;
}

function newElement(): SchemaElement {
  return { attributes: new Map(), children: new Map() };
}

/** The grammar's `<start>` gets the empty name. */
function addDefinitions(path: string, definitions: Definitions): void {
  for (const part of parseXml(readFileSync(path, "utf8")).children) {
    const { name = "", href } = part.attributes;
    if (href !== undefined) addDefinitions(join(dirname(path), href), definitions);
    else definitions.set(name, [...(definitions.get(name) ?? []), part]);
  }
}

/** `values`: set within an attribute. `within`: the definitions around the pattern, because some contain themselves. */
type Place = {
  element: SchemaElement;
  values?: Set<string>;
  definitions: Definitions;
  within: readonly string[];
};

function collect(pattern: XmlTree, place: Place): void {
  const { element, definitions, within } = place;
  const { name = "*", ns } = pattern.attributes;
  const inside = (more: Partial<Place>, parts = pattern.children): void => {
    for (const part of parts) collect(part, { ...place, ...more });
  };
  if (pattern.name === "ref") {
    if (!within.includes(name)) inside({ within: [...within, name] }, definitions.get(name));
  } else if (pattern.name === "element") {
    // A namespace is like http://libvirt.org/schemas/domain/qemu/1.0.
    const prefixed = ns ? `${ns.split("/").at(-2)}:${name}` : name;
    if (!element.children.has(prefixed)) element.children.set(prefixed, newElement());
    inside({ element: element.children.get(prefixed)! });
  } else if (pattern.name === "attribute") {
    if (!element.attributes.has(name)) element.attributes.set(name, new Set());
    inside({ values: element.attributes.get(name)! });
  } else if (pattern.name === "value") place.values?.add(pattern.text);
  else inside({});
}
