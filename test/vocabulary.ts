/**
 * Finds the code's own names in texts for users. The code says `domain` and `vbd`, as JSON and stored records do; a
 * text says "VM" and "disk".
 */

import { parseAst } from "rolldown/parseAst";
import type { SourceFile } from "./sources.ts";

/** Patterns of the words that texts must not have, and what to write. */
const WORDS: Readonly<Record<string, string>> = {
  "domains?": "VM",
  "vbds?": "disk",
  "--(?:remove-|rename-)?vbd": "--disk",
  "--(?:no-)?restart": "--failover",
  "--put-away|--bring-back|put away": "mute",
  "fresh copy|copies lack|copy lacks": "replica",
  "protected (?:by|on)|(?:a|the|its) protection": "replication",
  "restarts? by (?:itself|themselves)|guarded|(?:the|its) guard": "failover",
  "the fuse": "the fencing process",
  "rungs?": "sync method",
  "hops?": "migration",
  "in a window": "through the daemon",
  "own end": "last state before the takeover",
  "trials?": "test boot",
  "of custody": "ownership history",
  "octets?": "byte",
};

/** A word does not count as a part of a path, of a variable, or of a key in backticks. */
const PATTERNS = Object.entries(WORDS).map(([words, instead]) => ({
  pattern: new RegExp(`(?<![-\\w$/{.\`])(?:${words})(?![-\\w/]|\\.\\w)`, "i"),
  instead,
}));

/** Stands for a value in a template. */
const VALUE = "…";
/** A key, a flag or a path. */
const NO_TEXT = /^[-a-z/.…_#][\w./…:#?=&-]*$/;

const EXEMPT_TEXTS: readonly RegExp[] = [
  // Objects and messages of Xen, libvirt and C.
  /(?:Xen's|libvirt's|driver|Xen has no such|libvirt has another|libvirt has no folder for the) domain/,
  /TPM keeps its state in a domain|Xen saved domain|binary domain data|^domain received|\(int domain/,
  /^type domain bus|^domain inactiveDomain/,
  // Installed files: any change makes them outdated on every host.
  /^#|^\[Unit\]|^cannot_tell|DRAIN_OPTIONS moves/m,
  // Values in JSON, and a refusal that the tests of released programs expect.
  /^(?:dm|qmp), in a window|takes only domains that run/,
];

/** Returns a sentence for each such word in the file's strings, templates and markup. */
export function wordsOfTheCode({ path, text }: SourceFile): string[] {
  return textsOf(parseAst(text, { lang: path.endsWith("x") ? "tsx" : "ts" }, path))
    .filter((said) => !NO_TEXT.test(said) && !EXEMPT_TEXTS.some((exempt) => exempt.test(said)))
    .flatMap((said) =>
      PATTERNS.filter(({ pattern }) => pattern.test(said)).map(
        ({ pattern, instead }) => `${path}: write "${instead}" for "${pattern.exec(said)}" in: ${said}`,
      ),
    );
}

type Node = { type?: string; value?: unknown; quasis?: { value: { cooked: string } }[] };

function textsOf(node: unknown, texts: string[] = []): string[] {
  if (typeof node !== "object" || node === null) return texts;
  const { type, value, quasis } = node as Node;
  // Markup is always text, even a single word.
  if (typeof value === "string") texts.push(type === "JSXText" ? ` ${value}`.replaceAll(/\s+/g, " ") : value);
  if (quasis !== undefined) texts.push(quasis.map((quasi) => quasi.value.cooked).join(VALUE));
  for (const child of Object.values(node)) textsOf(child, texts);
  return texts;
}
