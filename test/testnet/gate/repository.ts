/** A temporary repository for a release gate with small steps. As a program, it runs that gate: `repository.ts FOLDER STEPS`. */

import { execFileSync } from "node:child_process";
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { releaseCheck } from "../../../testnet/gate/check.ts";
import type { Entry } from "../../../testnet/gate/record.ts";
import type { Step } from "../../../testnet/gate/step.ts";
import { killProcessesOf } from "../../../testnet/harness/processes.ts";

export type SmallStep = Partial<Step> & { name: string };

export class Repository {
  readonly folder: string;
  readonly root: string;
  setup = "true";
  steps: SmallStep[] = [];
  /** What the last gate has printed. */
  output = "";

  constructor(folder: string) {
    this.folder = folder;
    this.root = join(folder, "repository");
  }

  static create(): Repository {
    const repository = new Repository(mkdtempSync(join(tmpdir(), "sojourn-gate-")));
    mkdirSync(repository.root);
    repository.git("init", "--quiet");
    repository.commit({ ".gitignore": ".cache/\n", "source.ts": "1", "testnet/runs.md": "" });
    return repository;
  }

  [Symbol.dispose](): void {
    killProcessesOf(this.folder);
    rmSync(this.folder, { recursive: true, force: true });
  }

  /** Writes the files, and commits all changes. */
  commit(files: Record<string, string> = {}): void {
    for (const [path, text] of Object.entries(files)) {
      mkdirSync(dirname(join(this.root, path)), { recursive: true });
      writeFileSync(join(this.root, path), text);
    }
    this.git("add", "--all");
    this.git(
      "-c",
      "user.name=Test",
      "-c",
      "user.email=test@example.org",
      "commit",
      "--quiet",
      "-m",
      "Change",
    );
  }

  git(...args: string[]): void {
    execFileSync("git", ["-C", this.root, ...args]);
  }

  /** Returns a path outside the repository. */
  at(name: string): string {
    return join(this.folder, name);
  }

  /** Runs the gate. Returns its exit code, and the steps that it has begun. */
  async check(
    args: string[] = [],
    signal = new AbortController().signal,
  ): Promise<{ code: number; ran: string[] }> {
    const before = this.#lines(this.at("ran")).length;
    const steps = this.steps.map(({ command = "true", ...step }) => ({
      shows: `what ${step.name} shows`,
      needs: [],
      minutes: 1,
      limitMinutes: 3,
      ...step,
      command: `echo ${step.name} >>${this.at("ran")}; ${command}`,
    }));
    this.output = "";
    const write = (text: string): void => void (this.output += text);
    const code = await releaseCheck(args, {
      root: this.root,
      table: { setup: this.setup, steps },
      signal,
      write,
    });
    return { code, ran: this.#lines(this.at("ran")).slice(before) };
  }

  entries(): Entry[] {
    return this.#lines(join(this.root, "testnet/gate.jsonl")).map((line) => JSON.parse(line));
  }

  results(): string[] {
    return this.entries().map(({ step, result }) => `${step} ${result}`);
  }

  page(): string {
    return readFileSync(join(this.root, "testnet/runs.md"), "utf8");
  }

  #lines(file: string): string[] {
    return existsSync(file) ? readFileSync(file, "utf8").split("\n").filter(Boolean) : [];
  }
}

if (import.meta.main) {
  const repository = new Repository(process.argv[2]!);
  repository.steps = JSON.parse(process.argv[3]!);
  await repository.check();
}
