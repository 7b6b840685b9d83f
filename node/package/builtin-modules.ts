/**
 * Makes the built program load Node's own modules with `process.getBuiltinModule`. An `import` reads everything that such
 * a module exports, and so loads parts of Node that no command needs. That took a tenth of the time of `sojourn list`.
 */

import type { Plugin } from "rolldown";
import { parseAst } from "rolldown/parseAst";

/** These files must stay readable for old versions of Node, which do not have `process.getBuiltinModule`. */
const FOR_OLD_NODE: readonly string[] = ["bin", "old-node"];

export const builtinModules: Plugin = {
  name: "builtin-modules",
  renderChunk: (code, { name }) =>
    // The replacement keeps all line numbers, so the source map stays valid.
    FOR_OLD_NODE.includes(name) ? null : { code: withoutBuiltinImports(code), map: null },
};

/** Replaces each `import { connect } from "node:net"` by `const { connect } = …`. */
export function withoutBuiltinImports(code: string): string {
  let [text, end] = ["", 0];
  for (const node of parseAst(code).body) {
    if (node.type !== "ImportDeclaration" || !node.source.value.startsWith("node:")) continue;
    const module = `globalThis.process.getBuiltinModule(${JSON.stringify(node.source.value)})`;
    const wholes: string[] = [];
    const parts: string[] = [];
    for (const specifier of node.specifiers) {
      const local = specifier.local.name;
      const imported = specifier.type === "ImportSpecifier" ? nameOf(specifier.imported) : "default";
      if (imported === "default") wholes.push(local);
      else parts.push(`${imported}: ${local}`);
    }
    const constants = parts.length === 0 ? wholes : [...wholes, `{ ${parts.join(", ")} }`];
    text += code.slice(end, node.start) + constants.map((each) => `const ${each} = ${module};`).join(" ");
    end = node.end;
  }
  return text + code.slice(end);
}

function nameOf(imported: { name: string } | { value: string }): string {
  return "name" in imported ? imported.name : JSON.stringify(imported.value);
}
