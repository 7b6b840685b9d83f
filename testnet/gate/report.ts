/** Says what the record means for one commit: on the terminal, and as `testnet/runs.md`. */

import { formatTable } from "../../node/cli/output.ts";
import type { Commit } from "./commit.ts";
import { expectedMs } from "./order.ts";
import type { GateRecord } from "./record.ts";
import type { Step } from "./step.ts";

export const RUNS_FILE = "testnet/runs.md";

export class Report {
  readonly #steps: readonly Step[];
  readonly #record: GateRecord;
  readonly #commit: Commit;

  constructor(steps: readonly Step[], record: GateRecord, commit: Commit) {
    this.#steps = steps;
    this.#record = record;
    this.#commit = commit;
  }

  get hasPassed(): boolean {
    return this.#with("passed").length + this.#with("carried over").length === this.#steps.length;
  }

  summary(subject = `Commit ${this.#commit.id.slice(0, 8)}`): string {
    const [passed, failed, open] = [this.#with("passed"), this.#with("failed"), this.#with("not run")];
    const carried = this.#with("carried over");
    const minutes = open.reduce((sum, step) => sum + this.#minutesOf(step), 0);
    const counts = [
      `${passed.length} of ${this.#steps.length} steps passed`,
      ...(carried.length > 0 ? [`${carried.length} carried over`] : []),
      ...(failed.length > 0 ? [`${failed.length} failed`] : []),
      ...(open.length > 0 ? [`${open.length} not run (about ${minutes} minutes)`] : []),
    ];
    const verdict = this.hasPassed ? "may be released" : "may not be released";
    return `${subject} ${verdict}:\n${counts.join(", ")}.\n`;
  }

  table(steps: readonly Step[]): string {
    return formatTable<Step>(
      [
        { title: "STEP", cell: ({ name }) => name },
        { title: "MINUTES", align: "right", cell: (step) => String(this.#minutesOf(step)) },
        { title: "RESULT", cell: (step) => this.#resultOf(step) },
        { title: "COMMAND", cell: ({ command }) => command },
      ],
      steps,
    );
  }

  /** Names the hash, and not the commit: committing the page must not outdate it. */
  page(): string {
    const rows = this.#steps.map((step) => {
      const pass = this.#record.last(step.name, { result: "passed" });
      const cells = [
        `\`${step.name}\``,
        step.seeds === undefined ? step.shows : `${step.shows}; seeds ${step.seeds}`,
        this.#minutesOf(step),
        this.#resultOf(step).replaceAll("|", "\\|"),
        pass === undefined ? "" : `${pass.at.slice(0, 10)}, \`${pass.commit.slice(0, 8)}\``,
      ];
      return `| ${cells.join(" | ")} |\n`;
    });
    return `# Runs of the release gate

\`npm run release:check\` writes this page from its record, \`gate.jsonl\`. [Test
clusters](README.md#the-release-gate) explains the gate, and [gate.ts](gate.ts) has each step's
command. [Support and limits](../docs/support.md#what-was-tested) says what no run has tested.

${this.summary(`The sources with the hash \`${this.#commit.hash}\``)}
The minutes are those of a step's last pass. Without one, they are an estimate for two cores.

| step | what it shows | minutes | result | last pass |
| --- | --- | --- | --- | --- |
${rows.join("")}`;
  }

  #with(result: string): Step[] {
    const { hash } = this.#commit;
    return this.#steps.filter(
      ({ name }) => (this.#record.verdict(name, hash)?.result ?? "not run") === result,
    );
  }

  #resultOf({ name }: Step): string {
    const { hash } = this.#commit;
    const { result = "not run", reason } = this.#record.verdict(name, hash) ?? {};
    const isUnsteady = result === "failed" && this.#record.last(name, { hash, result: "passed" });
    return `${result}${reason === undefined ? "" : `: ${reason}`}${isUnsteady ? "; another run passed" : ""}`;
  }

  #minutesOf(step: Step): number {
    return Math.ceil(expectedMs(step, this.#record) / 60_000);
  }
}
