/** Runs the release gate in a temporary repository, with small shell commands as its steps. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { appendFileSync, existsSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { programs } from "../../../testnet/gate/needs.ts";
import { isRunning, killProcessesOf, processesOf } from "../../../testnet/harness/processes.ts";
import { until } from "../../../testnet/harness/waiting.ts";
import { Repository, type SmallStep } from "./repository.ts";

/** A command that stays until it is killed, with a path in `folder` on its command line. */
const stay = (folder: string): string => `sh -c 'while sleep 1; do :; done' ${folder}/process`;

/** Starts a process that stays, and waits until it has left the step's process group. Writes its id to `pidFile`. */
const detach = (folder: string, pidFile: string): string =>
  `setsid ${stay(folder)} & until grep -qx sh /proc/$!/comm && grep -q . /proc/$!/cmdline; do :; done; echo $! >${pidFile}`;

/** A step that hangs until the file `go` exists. Like a lab, it has a daemon outside its process group. */
function hanging(repo: Repository): SmallStep {
  const daemon = detach(repo.at("daemon"), repo.at("pid"));
  const cleanUp = `trap 'touch ${repo.at("cleaned")}; exit 1' TERM`;
  const hang = `${cleanUp}; ${daemon}; touch ${repo.at("hangs")}; ${stay(repo.at("lab"))} & wait`;
  return { name: "long", command: `[ -e ${repo.at("go")} ] || { ${hang}; }` };
}

const untilFile = (path: string): Promise<true> => until(path, () => existsSync(path) || undefined);

test("steps run once for each state of the sources, in a clone of the last commit", async () => {
  using repo = Repository.create();
  repo.setup = "cp source.ts built";
  repo.steps = [{ name: "a", command: `cat built >>${repo.at("seen")}`, seeds: "1 to 8" }, { name: "b" }];
  expect(await repo.check(["--status"])).toEqual({ code: 1, ran: [] });
  expect([repo.entries(), repo.page()]).toEqual([[], ""]);
  expect(await repo.check()).toEqual({ code: 0, ran: ["a", "b"] });
  expect(repo.entries()[0]).toMatchObject({ seeds: "1 to 8", versions: { node: process.version } });
  expect(repo.page()).toMatch(/\| `a` \| what a shows; seeds 1 to 8 \| \d+ \| passed \| \d{4}-/);

  repo.commit({ "docs/guide.md": "Markdown and the record are no sources." });
  expect(await repo.check()).toEqual({ code: 0, ran: [] });

  writeFileSync(join(repo.root, "source.ts"), "2");
  expect(await repo.check()).toEqual({ code: 0, ran: [] });
  expect(repo.output).toContain("not committed were not checked: source.ts");

  repo.commit();
  writeFileSync(join(repo.root, "source.ts"), "3");
  expect(await repo.check(["--status"])).toEqual({ code: 1, ran: [] });
  expect(await repo.check()).toEqual({ code: 0, ran: ["a", "b"] });
  expect(readFileSync(repo.at("seen"), "utf8")).toBe("12");
});

test("the gate goes on after a failure, and a later pass does not erase it", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "a" }, { name: "race", command: `cat ${repo.at("luck")} | cat` }, { name: "c" }];
  expect(await repo.check()).toEqual({ code: 1, ran: ["a", "race", "c"] });
  expect(repo.output).toContain("luck: No such file");
  writeFileSync(repo.at("luck"), "");
  expect(await repo.check()).toEqual({ code: 1, ran: ["race"] });
  expect(await repo.check()).toEqual({ code: 1, ran: [] });
  expect(repo.page()).toContain("failed: exit code 1; another run passed");
  repo.commit({ "source.ts": "mended" });
  expect(await repo.check()).toMatchObject({ code: 0 });
});

test("a pass on nested hosts is carried over to one later state of the sources, with its reason", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "local" }, { name: "xen", isNested: true }];
  await repo.check();
  const passedAt = repo.entries()[1]!.commit.slice(0, 8);
  repo.commit({ "source.ts": "2" });
  const carry = ["xen", "--carry", "only a|b\nhas changed"];
  expect(await repo.check(carry)).toEqual({ code: 1, ran: [] });
  expect(repo.page()).toContain("| carried over: only a\\|b has changed |");
  expect(await repo.check()).toEqual({ code: 0, ran: ["local"] });
  expect(repo.output).toContain("1 of 2 steps passed, 1 carried over");
  expect(repo.page()).toMatch(new RegExp(`carried over: .*${passedAt}`));
  await repo.check(carry);
  expect(repo.results().slice(2)).toEqual(["xen carried over", "local passed"]);

  repo.commit({ "source.ts": "3" });
  expect(await repo.check(["local"])).toEqual({ code: 1, ran: ["local"] });
  expect(await repo.check(carry)).toEqual({ code: 0, ran: [] });
});

test("a local pass is carried over changes of tests and labs, but not over one of the product", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "local" }];
  await repo.check();
  const carry = ["local", "--carry", "only another lab has changed"];
  repo.commit({ "testnet/lab.ts": "1", "test/lab.test.ts": "1", "docs/guide.md": "1" });
  expect(await repo.check(carry)).toEqual({ code: 0, ran: [] });

  repo.commit({ "node/test/source.ts": "1" });
  repo.commit({ "testnet/lab.ts": "2" });
  expect(await repo.check(carry)).toEqual({ code: 2, ran: [] });
  expect(repo.output).toContain("node/test/source.ts has changed");
});

test("nothing is carried over without a reason, or if a step is outdated, new, failed or unsteady", async () => {
  using repo = Repository.create();
  repo.steps = [
    { name: "sound", isNested: true },
    { name: "local" },
    { name: "failed", isNested: true, command: "grep 1 source.ts" },
    { name: "unsteady", isNested: true, command: `cat ${repo.at("luck")}` },
  ];
  await repo.check(["failed"]);
  repo.commit({ "source.ts": "2" });
  await repo.check();
  writeFileSync(repo.at("luck"), "");
  await repo.check(["unsteady"]);
  repo.steps.push({ name: "new", isNested: true });
  repo.commit({ "source.ts": "3" });
  const before = repo.results();
  const refusals = { local: "no nested hosts", new: "never run", failed: "failed", unsteady: "failed" };
  for (const [name, refusal] of Object.entries(refusals)) {
    expect(await repo.check(["sound", name, "--carry", "a comment"])).toEqual({ code: 2, ran: [] });
    expect(repo.output).toContain(`${name} has ${refusal}`);
  }
  expect(await repo.check(["sound", "--carry", " "])).toEqual({ code: 2, ran: [] });
  expect(await repo.check(["--carry", "sound"])).toEqual({ code: 2, ran: [] });
  expect(repo.output).toContain("needs a reason, and the names");
  expect(repo.results()).toEqual(before);
});

test("a reason that does not fit into a cell of the page is refused", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "xen", isNested: true }];
  await repo.check();
  repo.commit({ "source.ts": "2" });
  expect(await repo.check(["xen", "--carry", "a".repeat(96)])).toEqual({ code: 2, ran: [] });
  expect(repo.output).toContain("the reason has 96 characters: shorten it to 95");
  expect(repo.results()).toEqual(["xen passed"]);
  expect(await repo.check(["xen", "--carry", "a".repeat(95)])).toEqual({ code: 0, ran: [] });
});

test("steps that failed last come first, then new ones, then the oldest", async () => {
  using repo = Repository.create();
  repo.steps = [
    { name: "a" },
    { name: "b-1" },
    { name: "b-2", command: "grep mended source.ts" },
    { name: "bc" },
  ];
  expect(await repo.check(["b"])).toEqual({ code: 1, ran: ["b-1", "b-2"] });
  expect(await repo.check(["a"])).toEqual({ code: 1, ran: ["a"] });
  expect(await repo.check(["d"])).toEqual({ code: 2, ran: [] });
  repo.commit({ "source.ts": "mended" });
  expect(await repo.check()).toEqual({ code: 0, ran: ["b-2", "bc", "b-1", "a"] });
});

test("`--for` starts no step that would end later, by the time of its last pass", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "long", minutes: 61 }, { name: "short" }];
  expect(await repo.check(["--for", "60m"])).toEqual({ code: 1, ran: ["short"] });
  expect(await repo.check()).toEqual({ code: 0, ran: ["long"] });
  repo.commit({ "source.ts": "2" });
  expect(await repo.check(["--for", "60m"])).toEqual({ code: 0, ran: ["short", "long"] });
});

test("a step whose need is removed, or whose setup fails, is not run, and is no failure", async () => {
  using repo = Repository.create();
  const tool = repo.at("tool");
  const install = (): void => writeFileSync(tool, "", { mode: 0o755 });
  repo.steps = [{ name: "a", needs: programs(tool) }, { name: "b", setup: `test -e ${tool}` }, { name: "c" }];
  install();
  expect(await repo.check()).toMatchObject({ code: 0 });
  rmSync(tool);
  expect(await repo.check()).toEqual({ code: 0, ran: [] });
  repo.commit({ "source.ts": "2" });
  expect(await repo.check()).toEqual({ code: 1, ran: ["c"] });
  expect(await repo.check()).toEqual({ code: 1, ran: [] });
  expect(repo.results().slice(3)).toEqual(["a not run", "b not run", "c passed"]);
  expect(repo.page()).toContain(`not run: needs ${tool}`);
  install();
  expect(await repo.check()).toEqual({ code: 0, ran: ["a", "b"] });
});

test("nothing is run or recorded if the installation fails, the gate has changed, or the record is damaged", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "a" }];
  repo.setup = "false; true";
  expect(await repo.check()).toEqual({ code: 1, ran: [] });
  repo.setup = "true";
  repo.commit({ "testnet/gate.ts": "all steps" });
  writeFileSync(join(repo.root, "testnet/gate.ts"), "fewer steps");
  expect(await repo.check()).toEqual({ code: 2, ran: [] });
  expect(repo.entries()).toEqual([]);
  repo.commit();
  appendFileSync(join(repo.root, "testnet/gate.jsonl"), '{"step":"a","result":"fai');
  expect(await repo.check()).toEqual({ code: 2, ran: [] });
  expect(repo.output).toContain("line 1 of testnet/gate.jsonl");
});

test("a step fails at its time limit, and none of its processes is left", async () => {
  using repo = Repository.create();
  repo.steps = [{ ...hanging(repo), limitMinutes: 0.03 }, { name: "next" }];
  expect(await repo.check()).toMatchObject({ code: 1 });
  expect(repo.results()).toEqual(["long failed", "next passed"]);
  expect(repo.entries()[0]).toMatchObject({
    result: "failed",
    reason: expect.stringContaining("not done within"),
  });
  expect(processesOf(repo.folder)).toEqual([]);
});

test("a gate that is stopped lets its step clean up, and records nothing about it", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "first" }, hanging(repo), { name: "last" }];
  const stop = new AbortController();
  const stopped = repo.check([], stop.signal);
  await untilFile(repo.at("hangs"));
  stop.abort();
  expect(await stopped).toEqual({ code: 1, ran: ["first", "long"] });
  expect(existsSync(repo.at("cleaned"))).toBe(true);
  expect([repo.results(), processesOf(repo.folder)]).toEqual([["first passed"], []]);
});

test("after `kill -9` in a step, the step ends, and the next gate ends its daemon and goes on there", async () => {
  using repo = Repository.create();
  repo.steps = [{ name: "first" }, hanging(repo), { name: "last" }];
  const program = join(import.meta.dirname, "repository.ts");
  const gate = spawn(process.execPath, [program, repo.folder, JSON.stringify(repo.steps)], {
    stdio: "inherit",
  });
  await untilFile(repo.at("hangs"));
  const daemon = Number(readFileSync(repo.at("pid"), "utf8"));
  const notes = join(repo.root, ".cache/gate/processes");
  await until(
    "the gate notes the daemon",
    () => readFileSync(notes, "utf8").includes(`\n${daemon} `) || undefined,
  );
  expect(await repo.check()).toEqual({ code: 2, ran: [] });
  expect(repo.output).toContain("another gate runs");

  gate.kill("SIGKILL");
  await once(gate, "exit");
  await untilFile(repo.at("cleaned"));
  expect(isRunning(daemon)).toBe(true);
  writeFileSync(repo.at("go"), "");
  expect(await repo.check()).toEqual({ code: 0, ran: ["long", "last"] });
  expect(isRunning(daemon)).toBe(false);
  expect(repo.results()).toEqual(["first passed", "long passed", "last passed"]);
});

/** Three steps on one kept host, and one other step. The second step does not fit into an hour. */
function withSeries(repo: Repository, second = "true"): void {
  const [folder, pid] = [repo.at("hosts"), repo.at("pid")];
  const hosts = { folder, end: `echo end >>${repo.at("ran")}; kill $(cat ${pid}) || true` };
  const boot = detach(folder, pid);
  repo.steps = [
    { name: "kvm-1", hosts, command: `! grep broken source.ts || exit 1; ${boot}` },
    { name: "kvm-2", hosts, command: second, minutes: 61 },
    { name: "kvm-3", hosts, command: `kill -0 $(cat ${pid})` },
    { name: "other" },
  ];
}

test("a series goes on with its kept hosts in the next round, and nothing runs beside them", async () => {
  using repo = Repository.create();
  withSeries(repo);
  expect(await repo.check(["--for", "60m"])).toEqual({ code: 1, ran: ["kvm-1"] });
  expect(await repo.check(["--for", "60m"])).toEqual({ code: 1, ran: [] });
  expect(await repo.check()).toEqual({ code: 0, ran: ["kvm-2", "kvm-3", "end", "other"] });
});

test.each([
  ["are gone", (repo: Repository) => killProcessesOf(repo.at("hosts"))],
  ["have another program", (repo: Repository) => repo.commit({ "source.ts": "2" })],
])("a series begins again if its hosts %s", async (_, change) => {
  using repo = Repository.create();
  withSeries(repo);
  await repo.check(["--for", "60m"]);
  change(repo);
  expect(await repo.check(["kvm"])).toEqual({ code: 1, ran: ["end", "kvm-1", "kvm-2", "kvm-3", "end"] });
});

test("a series goes on after a failure, unless its hosts were not made", async () => {
  using repo = Repository.create();
  withSeries(repo, "false");
  expect(await repo.check(["kvm"])).toEqual({ code: 1, ran: ["kvm-1", "kvm-2", "kvm-3", "end"] });
  repo.commit({ "source.ts": "broken" });
  expect(await repo.check()).toEqual({ code: 1, ran: ["kvm-1", "end", "other"] });
  expect(repo.page()).toContain("not run: needs the hosts of kvm-1");
});
