/** Parses labels on the command line. Each function adds one word to those before it. */

import { InvalidArgumentError } from "commander";
import { LABEL_RULE, LABEL_WORD, type Labels } from "../../protocol/labels.ts";

/** `null` removes a label. */
export type LabelChanges = Record<string, string | null>;

/** Parses `KEY=VALUE`. */
export function labelList(text: string, before: Labels = {}): Labels {
  const [key = "", value, ...rest] = text.split("=");
  if (value === undefined || rest.length > 0)
    throw new InvalidArgumentError("expected KEY=VALUE, such as site=berlin");
  return { ...before, [labelWord(key)]: labelWord(value) };
}

/** Parses `KEY=VALUE`, and `KEY-` for a removal. */
export function labelChanges(text: string, before: LabelChanges = {}): LabelChanges {
  const isRemoval = text.endsWith("-") && !text.includes("=");
  return { ...before, ...(isRemoval ? { [labelWord(text.slice(0, -1))]: null } : labelList(text)) };
}

export function labelWord(text: string): string {
  if (!LABEL_WORD.test(text)) throw new InvalidArgumentError(`expected ${LABEL_RULE}`);
  return text;
}
