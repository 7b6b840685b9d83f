/** The rule that a failed read of a file is not taken for a missing file without a reason. `tidy.test.ts` applies it. */

import type { SourceFile } from "./sources.ts";

const READ = String.raw`(?<![.\w])(?:readdir|readFile|l?stat|statfs|readlink|realpath|open(?!\(\)))`;
const DROPS_ALL = new RegExp(String.raw`${READ}\(.*\)\.catch\(\(\)(?::.*)? =>`);
/** A comment counts if it ends at most this many lines above the read. */
const LINES_ABOVE = 2;
/** `doctor` changes nothing, and must report the rest of a host on which some files are hidden from it. */
const EXEMPT = "node/cli/doctor/";

export function droppedReadErrors({ path, text }: SourceFile): string[] {
  if (!/^(?:node|storage)\//.test(path) || path.startsWith(EXEMPT)) return [];
  const lines = text.split("\n");
  const hasReason = (at: number): boolean =>
    lines.slice(Math.max(0, at - LINES_ABOVE), at).some((line) => /^\s*\/\/ /.test(line));
  return lines.flatMap((line, at) =>
    DROPS_ALL.test(line) && !hasReason(at)
      ? [
          `${path}:${at + 1} drops every error of a read: use storage/files/missing.ts, or say why in a comment`,
        ]
      : [],
  );
}
