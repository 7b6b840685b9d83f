/**
 * Tests that a mistyped name harms nothing: in every command, over HTTP, and in the options of the systemd unit that
 * empties a host before its shutdown. Also tests a second `drain` after an interrupted one, and hosts that were copied
 * or have the same name.
 */

import { copyFile, mkdir, mkdtemp, readdir, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, expect, onTestFinished, test } from "vitest";
import { buildProgram } from "../../node/cli/main.ts";
import { Semaphore } from "../../storage/queues.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { startTestDaemon } from "../node/api/test-daemon.ts";
import { type Outcome, runSojourn } from "../node/cli/run-sojourn.ts";
import { sources } from "../sources.ts";
import { createDomain, refusal, sojourn } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;

beforeAll(async () => {
  cluster = await Cluster.start({
    names: ["alpha", "beta"],
    http: "127.0.0.1:0",
    config: { migration: { atOnceMax: 1 } },
  });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await createDomain(alpha, "web");
  await createDomain(beta, "far");
  await beta.call("allow", { host: "alpha" });
  await until("alpha sees both VMs", async () =>
    (await alpha.call("list", {})).length === 2 ? true : undefined,
  );
});
afterAll(() => cluster?.stop());

/** Returns everything on both hosts that one of the commands below could have changed. */
async function state(): Promise<unknown> {
  return Promise.all(
    [alpha, beta].map(async (host) => ({
      domains: (await host.call("list", {}))
        .map(({ name, state, hostName, generation, vbds }) => ({ name, state, hostName, generation, vbds }))
        .sort((a, b) => (a.name < b.name ? -1 : 1)),
      members: (await host.call("members", {})).map(({ hostName, state }) => `${hostName} ${state}`).sort(),
      allowed: (await host.call("allowed", {})).map(({ hostName }) => hostName),
      hints: (await host.call("status", {})).wants.map(({ code, domain }) => `${code} ${domain}`).sort(),
    })),
  );
}

/**
 * For each place of a command line where a domain, vbd or host is named: commands with a wrong name there, and the name
 * that the error must suggest.
 */
const MISTAKES: Readonly<Record<string, readonly [typed: string, right: string][]>> = {
  "restore vm": [["restore wbe --point 1.1 --yes", "web"]],
  "network --vm": [["network reserve lab --vm wbe", "web"]],
  "restore --on": [["restore web --point 1.1 --on betta --yes", "beta"]],
  "restore --to": [["restore web --point 1.1 --as copy --to betta --yes", "beta"]],
  "backup --on": [["backup web --to /backup/web --on betta", "beta"]],
  "destroy --on": [["destroy web --purge --on betta", "beta"]],
  "purge --on": [["purge web --on betta", "beta"]],
  "recover --on": [["recover web --on betta", "beta"]],
  "status --acknowledge": [["status --acknowledge wbe", "web"]],
  "revoke host": [
    ["revoke betta --yes", "beta"],
    ["revoke 1 --yes --force", ""],
  ],
  "allow host": [
    ["allow alhpa", "alpha"],
    ["allow betta --only stop", "beta"],
    ["allow betta --withdraw", "beta"],
  ],
  "start vm": [
    ["start wbe", "web"],
    ["start web fra", "far"],
  ],
  "list --host": [["list --host betta", "beta"]],
  "stop vm": [
    ["stop wbe", "web"],
    ["shutdown fra", "far"],
  ],
  "destroy vm": [
    ["destroy weeb", "web"],
    ["destroy weeb --purge --only-copy", "web"],
  ],
  "reboot vm": [["reboot WEB", "web"]],
  "cancel vm": [["cancel wbe", "web"]],
  "check vm": [["check wbe", "web"]],
  "resize vm": [["resize wbe root 1GiB", "web"]],
  "resize disk": [["resize web rooot 1GiB", "root"]],
  "status vm": [
    ["status wbe", "web"],
    ["status far --mute web", ""],
  ],
  "status --mute": [["status --mute wbe", "web"]],
  "status --unmute": [["status --unmute wbe", "web"]],
  "show vm": [["show wbe", "web"]],
  "console vm": [["console wbe", "web"]],
  "logs vm": [["logs wbe", "web"]],
  "plan vm": [["plan wbe", "web"]],
  "migrate vm": [
    ["migrate wbe beta", "web"],
    ["migrate beta web", ""],
  ],
  "migrate host": [
    ["migrate web betta", "beta"],
    ["migrate far alhpa", "alpha"],
    ["migrate far 12D3KooW", ""],
  ],
  "migrate --to": [
    ["migrate web --to betta", "beta"],
    ["migrate web beta --to betta", ""],
  ],
  "bandwidth vm": [["bandwidth wbe 1MiB", "web"]],
  "export vm": [["export wbe wbe.sojourn", "web"]],
  "points vm": [["points wbe", "web"]],
  "protect vm": [["protect wbe --on beta", "web"]],
  "protect --on": [
    ["protect web --on betta", "beta"],
    ["protect web --on alpha", ""],
  ],
  "protect --off": [["protect web --off betta", "beta"]],
  "protect --witness": [["protect web --failover --witness betta", "beta"]],
  "backup vm": [["backup wbe --run true", "web"]],
  "try vm": [["try wbe --on beta", "web"]],
  "try --on": [["try web --on betta", "beta"]],
  "set vm": [["set wbe --memory 1GiB", "web"]],
  "recover vm": [
    ["recover wbe", "web"],
    ["recover wbe --adopt --reason lost", "web"],
  ],
  "replicas vm": [["replicas wbe", "web"]],
  "purge vm": [["purge wbe", "web"]],
  "release vm": [["release wbe", "web"]],
  "history vm": [
    ["history wbe", "web"],
    ["history wbe --verify", "web"],
  ],
  "verify vm": [["verify wbe", "web"]],
  // The audit log has a line for each refused command above, so this name must not be among theirs.
  "audit vm": [["audit webb", "web"]],
  "drain host": [
    ["drain betta", "beta"],
    ["drain betta --to alpha", "beta"],
  ],
  "drain --to": [
    ["drain --to betta", "beta"],
    ["drain beta --to alhpa", "alpha"],
    ["drain --to alpha", ""],
    ["drain beta --to beta", ""],
  ],
  "label vm": [["label wbe tier=front", "web"]],
  "maintain host": [["maintain betta --yes", "beta"]],
  "maintain --without": [["maintain --without betta --yes", "beta"]],
  "recover --host": [["recover --host betta --adopt --yes", "beta"]],
  "undrain host": [["undrain betta", "beta"]],
};

test("every command refuses a mistyped name before it does anything, and suggests the right one", async () => {
  const places = (await buildProgram()).commands.flatMap((command) => [
    ...command.registeredArguments
      .map((argument) => argument.name())
      .filter((name) => ["vm", "host", "disk"].includes(name))
      .map((name) => `${command.name()} ${name}`),
    ...command.options
      .filter(({ flags, hidden }) => !hidden && /<(vm|host|disk)>/.test(flags))
      .map(({ long }) => `${command.name()} ${long}`),
  ]);
  // `join --allow` has a test of its own (joining.test.ts). `operator-key --allow` takes the id of a host that is no
  // member yet. `create --from-libvirt` names a domain that only libvirt knows.
  const others = ["join --allow", "operator-key --allow", "create --from-libvirt"];
  expect(places.filter((place) => !others.includes(place)).sort()).toEqual(Object.keys(MISTAKES).sort());

  const before = await state();
  const slots = new Semaphore(3);
  const commands = Object.values(MISTAKES).flat();
  const outcomes = await Promise.all(
    commands.map(([typed]) => slots.run(() => sojourn(alpha, ...typed.split(" ")))),
  );
  const accepted = commands.filter((_, index) => outcomes[index]?.code === 0);
  expect(accepted).toEqual([]);
  const silent = commands.flatMap(([typed, right], index) =>
    outcomes[index]!.stderr.includes(right) ? [] : [`${typed}: ${outcomes[index]!.stderr}`],
  );
  expect(silent).toEqual([]);
  expect(await state()).toEqual(before);
});

test("a value outside a method's limits is refused in the command line's words", async () => {
  const refusals: [typed: string[], said: string][] = [
    [["show", ""], "the VM's name must not be empty"],
    [["set", "web", "--disk", "a b=1MiB"], `a disk's name "a b" must begin with a letter or digit`],
    [["protect", "web", "--on", "beta", "--every", "1s"], "--every must be at least 10 s"],
    [["migrate", "far", "alpha", "--iterations", "5000"], "--iterations must be at most 1000"],
    [
      ["nbd-serve", import.meta.filename, "--read-only", "--unix", `${alpha.socketPath}/x`],
      "cannot listen there",
    ],
  ];
  for (const [typed, said] of refusals) {
    const { code, stderr } = await sojourn(alpha, ...typed);
    expect([code, stderr]).toEqual([2, expect.stringContaining(said)]);
    expect(stderr).toContain("(USAGE)");
  }
});

test("without a terminal, every command that can ask says what it needs, and changes nothing", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-questions-"));
  onTestFinished(() => rm(folder, { recursive: true }));
  const at = (name: string): string => join(folder, name);
  expect(await sojourn(alpha, "backup", "web", "--to", at("backup"))).toMatchObject({ code: 0 });
  // A real host that could be maintained would reboot this machine if the question were skipped.
  await using planner = await startTestDaemon({
    "maintain-plan": () => ({ turns: [], objections: [], risks: [], canStart: true }),
    "best-replicas": () => ({
      host: "lost",
      hostName: "gamma",
      state: "dead",
      domains: [{ domain: "db", name: "db", replica: { host: "near", hostName: "beta" }, unheard: [] }],
    }),
  });
  /** By the file in node/cli that asks. */
  const asking: Record<string, [typed: string, said: RegExp]> = {
    "export.ts": [`export web ${at("web.sojourn")} --encrypt`, /standard input is empty/],
    "join.ts": [`join --data-dir ${at("new")}`, /token/],
    "maintain.ts": [`maintain --address ${planner.socketPath}`, /not confirmed.*--yes/s],
    "operator-key.ts": [`operator-key ${at("operator.key")}`, /standard input is empty/],
    "recover-host.ts": [
      `recover --host gamma --adopt --address ${planner.socketPath}`,
      /nothing was adopted.*--yes/s,
    ],
    "restore.ts": [`restore web --from ${at("backup")}`, /nothing was changed. Add --yes/],
    "revoke.ts": ["revoke alpha", /itself|this host/],
    "setup.ts": [`setup --service --root ${folder} --program /usr/bin/sojourn --data-dir /data`, /--yes/],
  };
  const asks = sources().filter(
    ({ path, text }) => path.startsWith("node/cli/") && /await isYes\(|(?<!function )askHidden\(/.test(text),
  );
  expect(asks.map(({ path }) => path.slice("node/cli/".length)).sort()).toEqual(Object.keys(asking));
  const before = await state();
  for (const [typed, said] of Object.values(asking)) {
    const { code, stdout, stderr } = await sojourn(alpha, ...typed.split(" "));
    expect(stderr, typed).not.toMatch(/CONTROL_BAD_PARAMS|INTERNAL/);
    expect(stdout + stderr, typed).toMatch(said);
    // Without --yes, `setup` only lists its steps, which is no failure.
    expect(code === 0, typed).toBe(typed.startsWith("setup"));
  }
  expect(await state()).toEqual(before);
  expect(await readdir(folder)).toEqual(["backup"]);
});

test("HTTP refuses a mistyped name before it does anything, and suggests the right one", async () => {
  const { url } = await alpha.call("page-link", {});
  const { token } = await alpha.call("token-create", { name: "script", role: "operate" });
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  const before = await state();
  const wrong: [verb: string, path: string, body: object | undefined, right: string, status?: number][] = [
    ["POST", "drains", { to: "betta" }, "beta"],
    ["POST", "drains", { host: "betta", to: "alpha" }, "beta"],
    ["POST", "drains", { host: "beta", to: "alhpa" }, "alpha"],
    ["POST", "drains", { to: "alpha" }, "alpha", 400],
    ["POST", "migrations", { domain: "wbe", to: "beta" }, "web"],
    ["POST", "migrations", { domain: "web", to: "betta" }, "beta"],
    ["POST", "migrations", { domain: "far", to: "alhpa" }, "alpha"],
    ["PUT", "domains/wbe/power", { state: "shutoff", force: true }, "web"],
    ["PUT", "domains/wbe/copy-hint", { shown: false }, "web"],
    ["GET", "domains/wbe", undefined, "web"],
    ["GET", "domains/web/vbds/rooot/map", undefined, "root"],
  ];
  for (const [method, path, body, right, status = 404] of wrong) {
    const answer = await fetch(new URL(`/api/v1/${path}`, url), {
      method,
      headers,
      ...(body !== undefined && { body: JSON.stringify(body) }),
    });
    const { detail } = (await answer.json()) as { detail: string };
    expect({ status: answer.status, detail }, `${method} ${path}`).toEqual({
      status,
      detail: expect.stringContaining(right),
    });
  }
  expect(await state()).toEqual(before);
});

/** Runs `sojourn drain` as systemd does when the host shuts down. `words` is what the variable in the file became. */
function drainedByUnit(words: string): Promise<Outcome> {
  const env = { SERVICE_RESULT: "success", DRAIN_OPTIONS: words };
  return runSojourn(["drain", ...words.split(" ")], { socketPath: alpha.socketPath, env });
}

test.each([
  ["the destination without its option", "beta"],
  ["a comment behind the options", "--to beta# move them before a shutdown"],
  ["curly quotes", "“--to beta”"],
  ["an en dash", "–to beta"],
  ["a non-breaking space", "--to\u00a0beta"],
  ["a mistyped host", "--to betta"],
])(
  "a host that shuts down ends its own domains and no other's, although its options have %s",
  async (_, words) => {
    const { code, stdout, stderr } = await drainedByUnit(words);
    expect({ code, stdout }).toEqual({ code: 0, stdout: "stopped web\n" });
    expect(stderr).toContain('DRAIN_OPTIONS="--to beta"');
    const rows = await beta.call("list", {});
    expect(rows.find(({ name }) => name === "far")?.state).toBe("running");
    expect((await sojourn(alpha, "undrain")).stdout).toBe("started web\n");
  },
);

test("a second drain goes on where the first one ended when the daemon was killed", async () => {
  const names = ["web", "mail", "db"];
  for (const name of names.slice(1)) await createDomain(alpha, name);
  const isThere = async (): Promise<string[]> => {
    const rows = await beta.call("list", {});
    return rows.flatMap(({ name, hostName, state }) =>
      names.includes(name) && hostName === "beta" && state === "running" ? [name] : [],
    );
  };
  const first = sojourn(alpha, "drain", "--to", "beta");
  await until("the first VM has arrived", async () => ((await isThere()).length > 0 ? true : undefined));
  await alpha.kill9();
  expect((await first).code).toBe(1);
  await alpha.start();
  const second = await sojourn(alpha, "drain", "--to", "beta");
  expect(second, second.stdout).toMatchObject({
    code: 0,
    stdout: expect.not.stringMatching(/stopped|failed/),
  });
  expect((await isThere()).sort()).toEqual(names.sort());
});

/** Runs `join` for a new host in this folder, without a daemon, with a token of `inviter`. */
async function joinFrom(inviter: ClusterHost, folder: string, ...options: string[]): Promise<Outcome> {
  const { token } = await inviter.call("invite", {});
  return runSojourn(["join", token, "--data-dir", join(cluster.folder, folder), ...options]);
}

test("a machine that was copied with its key cannot join as the other one, until it has a new key", async () => {
  const copy = join(cluster.folder, "copy");
  await mkdir(copy, { mode: 0o700 });
  const names = ["host.key", "cluster.json"];
  for (const name of names) await copyFile(join(alpha.dataDir, name), join(copy, name));
  for (const [inviter, exitCode] of [
    [alpha, 2],
    [beta, 1],
  ] as const) {
    const { code, stderr } = await joinFrom(inviter, "copy", "--name", "gamma");
    expect({ code, stderr }).toEqual({
      code: exitCode,
      stderr: expect.stringContaining("move host.key out of"),
    });
  }
  expect(await beta.call("hosts", {})).toHaveLength(2);
  await rm(join(copy, "host.key"));
  expect(await joinFrom(beta, "copy", "--name", "gamma")).toMatchObject({ code: 0, stderr: "" });
  // The machine that has the key may join again.
  const own = await runSojourn(["join", (await beta.call("invite", {})).token], {
    socketPath: alpha.socketPath,
  });
  expect(own).toMatchObject({ code: 0, stderr: "" });
});

test("`join` warns of a host with the same name, and commands that meet two ask for the id", async () => {
  const { code, stderr } = await joinFrom(alpha, "namesake", "--name", "beta");
  expect({ code, stderr }).toEqual({
    code: 0,
    stderr: expect.stringMatching(
      /another host has the same name, beta: 12D3KooW.*write another "name" into/s,
    ),
  });
  await createDomain(alpha, "torn");
  const error = await refusal(alpha, ["migrate", "torn", "beta"], "HOST_AMBIGUOUS");
  expect(error.message).toContain(beta.hostId);
  expect((await sojourn(alpha, "drain", "--to", "beta")).code).toBe(1);
  expect(await sojourn(alpha, "migrate", "torn", beta.hostId)).toMatchObject({ code: 0 });
});
