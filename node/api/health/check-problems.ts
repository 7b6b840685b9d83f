/** Turns check results into problems for `status`. Each host builds the texts locally, so all hosts show the same. */

import { toType } from "../../../protocol/command-text.ts";
import type { CopyCheck, DomainRow, StatusProblem } from "../../contract/api.ts";
import { nameOfCopy, problemsOf, sentenceOf, withoutRepeatedDoubts } from "../../contract/check-words.ts";
import type { Finding } from "../../contract/schemas/checks.ts";

type Facts = { domains: readonly DomainRow[]; checks?: readonly CopyCheck[] };

const VERDICTS: readonly CopyCheck["verdict"][] = ["conflict", "damaged", "mended", "not-checked", "sound"];

/** These limits keep one copy's check result within the row size that other hosts accept. */
const FINDINGS_MAX = 6;
const RANGES_MAX = 4;
const TEXT_LENGTH_MAX = 300;

export function checkProblems({ domains, checks = [] }: Facts): StatusProblem[] {
  if (checks.length === 0) return [];
  const owners = new Map(domains.map(({ id, hostName }) => [id, hostName]));
  return worstFirst(withoutRepeatedDoubts(checks)).flatMap((copy) =>
    statusProblemsOf(brief(copy), owners.get(copy.domain)).map((entry) => ({
      ...entry,
      domain: copy.name,
      host: copy.hostName,
    })),
  );
}

function statusProblemsOf(copy: CopyCheck, owner = "the VM's host"): StatusProblem[] {
  const { name, hostName, findings, problem } = copy;
  const open = findings.flatMap((finding) =>
    problemsOf({ ...copy, findings: [finding] }).map(
      (found): StatusProblem => ({
        ...found,
        code: finding.kind === "damaged" ? "COPY_DAMAGED" : "DISK_DIFFERS",
        remedy: found.remedy.replaceAll("the VM's host", owner),
      }),
    ),
  );
  if (open.length > 0) return open;
  const again = toType`sojourn check ${name}`;
  const problems: StatusProblem[] = [];
  const [mended] = findings;
  if (mended !== undefined) {
    const remedy = `the storage of ${hostName} may be failing: read its kernel's log. ${again} ends this notice if it finds nothing new`;
    problems.push({ code: "COPY_MENDED", isUrgent: false, says: sentenceOf(copy, mended), remedy });
  }
  if (problem !== undefined) {
    const says = `The last check of the ${nameOfCopy(copy)} of ${name} on ${hostName} was incomplete: ${problem}`;
    problems.push({ code: "COPY_NOT_CHECKED", isUrgent: false, says, remedy: `${again} tries again` });
  }
  return problems;
}

/** Sorts damaged copies first, so that they survive when the list is truncated. */
export function worstFirst(copies: readonly CopyCheck[]): CopyCheck[] {
  return copies.toSorted((a, b) => VERDICTS.indexOf(a.verdict) - VERDICTS.indexOf(b.verdict));
}

/** Keeps the worst findings of a result. `sojourn check` prints all. */
export function brief({ notes: _, ...copy }: CopyCheck): CopyCheck {
  const rankOf = (finding: Finding): number => {
    const [problem] = problemsOf({ ...copy, findings: [finding] });
    if (problem === undefined) return 3;
    return finding.kind !== "damaged" ? 0 : problem.isUrgent ? 1 : 2;
  };
  const findings = copy.findings
    .toSorted((a, b) => rankOf(a) - rankOf(b))
    .slice(0, FINDINGS_MAX)
    .map(({ ranges, reason, ...finding }) => ({
      ...finding,
      ranges: ranges.slice(0, RANGES_MAX),
      ...(reason !== undefined && { reason: reason.slice(0, TEXT_LENGTH_MAX) }),
    }));
  const { problem } = copy;
  return { ...copy, findings, ...(problem !== undefined && { problem: problem.slice(0, TEXT_LENGTH_MAX) }) };
}
