/** Finds the commands that a message tells the operator to type, and the host on which to type them. */

import { HOSTS, NEIGHBOUR } from "./model.ts";
import type { Step } from "./steps.ts";

/** `source` is the message. */
export type Remedy = Step & { source: string };

export type RemedyContext = {
  /** The host that printed the message. */
  host: string;
  /** The host that has the VM. */
  owner?: string;
  /** The VM's name. */
  name: string;
  /** The command that printed the message, if it may name only the options to add. */
  typed?: readonly string[];
  /** Other programs whose commands count, such as `virsh`. */
  programs?: readonly string[];
};

const HOST = `(${HOSTS.join("|")})\\b`;
const ON_OWNER = "on the VM's host";

const NEED_A_VM = new Set([
  "migrate",
  "protect",
  "backup",
  "restore",
  "export",
  "import",
  "set",
  "resize",
  "start",
  "stop",
]);

export function remediesIn(text: string, context: RemedyContext): Remedy[] {
  const { host, owner, name, typed, programs = [] } = context;
  const quoted = [...text.matchAll(/`([^`]+)`/g)].flatMap((match): Remedy[] => {
    const plain = match[1]!.split(" ");
    const words = programs.includes(plain[0]!) ? plain : wordsOf(match[1]!, name);
    if (words === undefined || words.some((word) => word.startsWith(NEIGHBOUR))) return [];
    const [before, after] = [text.slice(0, match.index), text.slice(match.index + match[0].length)];
    const isOnOwner = before.endsWith(`${ON_OWNER}, `) || after.startsWith(` ${ON_OWNER}`);
    const meant = isOnOwner ? owner : hostOf(before, after);
    return [{ host: meant ?? host, words, source: text }];
  });
  if (typed === undefined) return quoted;
  const other = new RegExp(`(?:run this|adopt the VM) on ${HOST}`).exec(text)?.[1];
  // --although-alive is left out: the message asks the operator to end the guest by hand first.
  const option = /\badd (--(?!although-alive)[a-z-]+)(?![a-z-]| [A-Z])/.exec(text)?.[1];
  return [
    ...(other === undefined ? [] : [{ host: other, words: typed, source: text }]),
    ...quoted,
    ...(option === undefined ? [] : [{ host, words: [...typed, option], source: text }]),
  ];
}

/** Completes the short forms that `recover` prints. Returns undefined for a text that is no `sojourn` command. */
function wordsOf(quoted: string, name: string): string[] | undefined {
  const words = quoted.split(" ");
  // As in "run `sojourn migrate` again", the name of a command stands for the line that was typed.
  if (words[0] === "sojourn" && words.length === 2 && NEED_A_VM.has(words[1]!)) return undefined;
  if (words[0] === "sojourn") return words;
  if (words[0] === "--adopt" && words.length > 1) return ["sojourn", "recover", name, ...words];
  if (words[0] === "recover" && words[1] === "--adopt" && words.length > 2)
    return ["sojourn", "recover", name, ...words.slice(1)];
  return undefined;
}

/** Understands "`…` on beta", "on beta, `…`", "`…` mends it; run this on beta" and "`…` there". */
function hostOf(before: string, after: string): string | undefined {
  const clause = before.split(/[;.] |remedy: |\n */).at(-1)!;
  const named =
    new RegExp(`^,? on ${HOST}`).exec(after) ??
    new RegExp(`^[Oo]n ${HOST}`).exec(clause) ??
    new RegExp(`^.*; run this on ${HOST}`).exec(after);
  if (named !== null) return named[1];
  return /^ there\b/.test(after) ? [...before.matchAll(new RegExp(HOST, "g"))].at(-1)?.[1] : undefined;
}
