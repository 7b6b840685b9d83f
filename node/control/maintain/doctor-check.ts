/** Finds what `sojourn doctor` reports after a host's maintenance, and did not report before. */

import { mkdir } from "node:fs/promises";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { z } from "zod";
import type { Objection } from "../../../protocol/maintain/records.ts";
import { JsonFile } from "../../system/json-file.ts";
import { ProgramFailed, runProgram, SLOW_MS } from "../../system/run.ts";
import { VERSION } from "../../version.ts";

const Finding = z.object({
  what: z.string(),
  state: z.string(),
  found: z.string(),
  remedy: z.string().exactOptional(),
});
type Finding = z.infer<typeof Finding>;
const Report = z.object({ findings: z.array(Finding) });
const Stored = Report.extend({ run: z.string(), version: z.string().optional() });

export class DoctorCheck {
  readonly #places: { folder: string; dataDir: string; socketPath: string };
  readonly #file: JsonFile<z.infer<typeof Stored>>;

  constructor(places: { folder: string; dataDir: string; socketPath: string }) {
    this.#places = places;
    this.#file = new JsonFile(join(places.folder, "doctor.json"), {
      schema: Stored,
      empty: { run: "", version: VERSION, findings: [] },
      // Without the earlier findings, every problem counts as new.
      onDamage: () => undefined,
    });
  }

  /** Stores the present findings, once in each run: the damage of a failed hook must not become the standard. */
  async remember(run: string): Promise<void> {
    await mkdir(this.#places.folder, { recursive: true, mode: 0o700 });
    await this.#file.change(async (stored) =>
      stored.run === run ? stored : { run, version: VERSION, findings: await this.#ask() },
    );
  }

  async news(): Promise<Objection[]> {
    const { findings, version } = this.#file.read();
    return newFindings(findings, await this.#ask(), { isUpdated: version !== VERSION }).map(
      ({ what, found, remedy }) => ({
        verdict: "refuse",
        says: `\`sojourn doctor\` finds a new problem with ${what}: ${found}`,
        ...(remedy !== undefined && { remedy }),
      }),
    );
  }

  async #ask(): Promise<Finding[]> {
    const { dataDir, socketPath } = this.#places;
    // In the bundled build, bin.js is in the same folder as this code.
    const program = new URL(import.meta.url.endsWith(".ts") ? "../../bin.ts" : "./bin.js", import.meta.url);
    const args = [fileURLToPath(program), "doctor", "--json", "--data-dir", dataDir];
    const env = { ...process.env, SOJOURN_ADDR: socketPath };
    const text = await runProgram(process.execPath, args, {
      timeoutMs: SLOW_MS,
      closesDescriptors: true,
      env,
    }).catch((error: unknown) => {
      // The exit code is 1 if the host lacks something that it needs.
      if (error instanceof ProgramFailed && error.stdout.includes('"findings"')) return error.stdout;
      throw error;
    });
    return Report.parse(JSON.parse(text)).findings;
  }
}

/** The time of a flush depends on the load, and may cross its limit from one measurement to the next. */
function isTiming({ what, found }: Finding): boolean {
  return what === "flushes" && found.includes("median");
}

/**
 * Work on a VM at any host can leave files here, such as a recovery point whose replication was ended. They harm no VM
 * that returns, and a lack of space is a finding of its own.
 */
function isLeftOver({ what }: Finding): boolean {
  return what === "left over";
}

/**
 * Returns the problems whose subject has more of them than before, or worse ones. Texts do not decide, because they
 * hold versions and sizes. `isUpdated`: another version of Sojourn made the first report. A warning about a subject that
 * it did not examine says nothing about the maintenance.
 */
export function newFindings(
  before: readonly Finding[],
  after: readonly Finding[],
  { isUpdated = false } = {},
): Finding[] {
  const countIn = (findings: readonly Finding[], { what, state }: Finding): number =>
    findings.filter((each) => each.what === what && (each.state === state || each.state === "missing"))
      .length;
  const isKnown = ({ what, state, found }: Finding): boolean =>
    before.some((each) => each.what === what && each.state === state && each.found === found);
  const isNewCheck = ({ what, state }: Finding): boolean =>
    isUpdated && state !== "missing" && before.every((each) => each.what !== what);
  return after.filter(
    (finding) =>
      finding.state !== "ok" &&
      !isTiming(finding) &&
      !isLeftOver(finding) &&
      !isKnown(finding) &&
      !isNewCheck(finding) &&
      countIn(after, finding) > countIn(before, finding),
  );
}
