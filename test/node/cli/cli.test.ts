import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, open, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { NodeConfigSchema } from "../../../node/config/config.ts";
import { optionsOf } from "../../../node/config/config-flags.ts";
import { ApiError } from "../../../node/errors/control-errors.ts";
import {
  domainDetail,
  domainRow,
  historyRows,
  hostRows,
  migratingRow,
  planRows,
  replicaRows,
} from "../api/samples.ts";
import { startTestDaemon, type TestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE, runSojourn } from "./run-sojourn.ts";

/** A daemon whose answers never change. All tests of commands that only read use it. */
let looking: TestDaemon;
beforeAll(async () => {
  looking = await startTestDaemon({
    list: () => [domainRow, migratingRow],
    show: () => domainDetail,
    plan: () => planRows,
    replicas: () => replicaRows,
    history: () => historyRows,
    hosts: () => hostRows,
  });
});
afterAll(() => looking[Symbol.asyncDispose]());

/** Splits a table into its cells, without the spaces that align them. */
function cellsOf(table: string): string[][] {
  return table
    .trimEnd()
    .split("\n")
    .map((line) => line.split(/ {2,}/).filter((cell) => cell !== ""));
}

describe("in the tables for people", () => {
  test("`list` shows where each domain runs, what it has, and which hosts have a copy", async () => {
    const { code, stdout, stderr } = await runSojourn(["list"], looking);
    expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
    expect(stdout).toMatchInlineSnapshot(`
      "VM        STATE                          HOST   REPLICAS BEHIND  MEMORY  DISKS                   GENERATION  SEEN BY
      database  running, pre-copy 25% to beta  alpha  no replica        64MiB  root=4GiB, data=512MiB           3  beta, 3 s ago
      web       running                        alpha  beta 1MiB         64MiB  root=4GiB, data=512MiB           3  alpha, now
      "
    `);
  });

  test("`hosts` shows each host's state, free disk space and address", async () => {
    const { stdout } = await runSojourn(["hosts"], looking);
    expect(stdout).toMatchInlineSnapshot(`
      "HOST               STATE    VMS  FREE MEMORY  FREE DISK  ROUND TRIP  SEEN BY          ADDRESS
      alpha (this host)  alive      1            -     512MiB           -  alpha, now       /ip4/127.0.0.1/tcp/7000/p2p/12D3KooWAlpha
      beta               suspect    -            -          -      1.5 ms  alpha, 12 s ago  -
      "
    `);
  });

  test("`plan` has a line for each vbd, and the reason if a host cannot take the domain", async () => {
    const { stdout } = await runSojourn(["plan", "web"], looking);
    expect(stdout).toMatchInlineSnapshot(`
      "TO     DISK  MEMORY  TIME                 DOWNTIME                         NAME  SENDS  WHY
      beta   1MiB   48MiB  20 s (18 s to 24 s)  guess: 170 ms (85 ms to 340 ms)  root   1MiB  beta holds generation 2
                                                                                 data  40KiB  beta's copy was written by a stranger; made of /srv/data.qcow2, a qcow2 image of 1GiB
      gamma     -       -  -                    -                                -         -  not reachable
      delta     -       -  -                    -                                -         -  no hypervisor wasm there

      beta: the last migrations there sent 50MiB/s; the VM writes as in its last migrations
      of the last 8 forecasts for this VM half were within 11 %; the worst was 40 % too short
      "
    `);
  });

  test("`plan` asks a few hosts of a large cluster, and says how to ask the others", async () => {
    const asked: unknown[] = [];
    const hosts = Array.from({ length: 60 }, (_, index) => ({
      ...hostRows[1]!,
      host: `id-${index}`,
      hostName: `host-${index}`,
      self: index === 0,
    }));
    await using daemon = await startTestDaemon({
      plan: ({ nearest }) => {
        asked.push(nearest);
        const others = hosts.slice(1, (nearest ?? 59) + 1);
        return others.map(({ host, hostName }) => ({ host, hostName, reachable: true, vbds: [], bytes: 0 }));
      },
      hosts: () => hosts,
    });
    const few = await runSojourn(["plan", "web"], daemon);
    expect(few.stdout).toContain("51 further hosts not asked: `sojourn plan web --all` asks every host\n");
    const all = await runSojourn(["plan", "web", "--all"], daemon);
    expect(all.stdout).not.toContain("not asked");
    expect(JSON.parse((await runSojourn(["plan", "web", "--json"], daemon)).stdout)).toHaveLength(59);
    expect(asked).toEqual([8, undefined, undefined]);
  });

  test("`replicas` shows what each copy of a domain lacks", async () => {
    const { stdout } = await runSojourn(["replicas", "web"], looking);
    expect(stdout).toMatchInlineSnapshot(`
      "VM   HOST  GENERATION  BEHIND  SEEN BY     LAST CHECK  WITHOUT CHECKSUMS
      web  beta      2 of 3    1MiB  alpha, now  -                           -
      "
    `);
  });

  test("`history` shows how a domain came to each host, and what its migrations cost", async () => {
    const { stdout } = await runSojourn(["history", "web"], looking);
    expect(stdout).toMatchInlineSnapshot(`
      "GENERATION  HOST   SINCE                 HOW       SIGNED BY    SYNC     DISK SENT  CONTENT  DOWNTIME  TOTAL  FORECAST  BLOCKS RESENT
               1  alpha  2026-01-02T03:04:05Z  created   -            -                -        -         -      -  -                     -
               2  beta   2026-01-02T04:04:05Z  -         -            bitmaps      12MiB    30MiB     38 ms  2.4 s  -                    17
               3  alpha  2026-01-02T05:04:05Z  handover  beta, alpha  -                -        -         -      -  -                     -

      the cost of these migrations is unknown, because their source did not report it: generation 3 (beta)
      "
    `);
  });

  test("`show` has everything about a domain, and ends with advice", async () => {
    const { stdout } = await runSojourn(["show", "web"], looking);
    expect(stdout).toMatchInlineSnapshot(`
      "web (6f0e0b8f-4a55-4c2f-9a3c-7e0d9b110b8f)
        state            running
        host             alpha
        generation       3
        hypervisor       wasm
        memory           64MiB
        disk root        4GiB, 100MiB allocated, /srv/root.img
          to read it     nbd+unix:///root-3-9f-read?socket=/run/nbd.sock
        disk data        512MiB, /dev/vg/data
        replicas behind  beta 1MiB
        last migration   from alpha, bitmaps, downtime 38 ms
        guest requests   12
        seen by          alpha, now

      web runs on alpha; beta's replica of generation 2 may be kept or dropped.
      "
    `);
  });

  test("`list` prints only the header if there is no domain", async () => {
    await using daemon = await startTestDaemon({ list: () => [] });
    const { code, stdout } = await runSojourn(["list"], daemon);
    expect(code).toBe(0);
    expect(cellsOf(stdout)).toEqual([
      ["VM", "STATE", "HOST", "REPLICAS BEHIND", "MEMORY", "DISKS", "GENERATION", "SEEN BY"],
    ]);
  });

  test("`list` prints a question mark for each character that could control a terminal", async () => {
    await using daemon = await startTestDaemon({
      list: () => [{ ...domainRow, name: "\u001b[2Jweb\u009b", hostName: "al\npha" }],
    });
    const { stdout } = await runSojourn(["list"], daemon);
    expect(cellsOf(stdout)[1]!.slice(0, 3)).toEqual(["?[2Jweb?", "running", "al?pha"]);
  });
});

describe("with `--json`", () => {
  const asked: readonly [args: string[], answer: unknown][] = [
    [["list"], [domainRow, migratingRow]],
    [["show", "web"], domainDetail],
    [["plan", "web"], planRows],
    [["replicas"], replicaRows],
    [["history", "web"], historyRows],
    [["hosts"], hostRows],
  ];
  test.each(asked)(
    "the command %j with `--json` prints exactly the daemon's answer",
    async (args, answer) => {
      const { code, stdout, stderr } = await runSojourn([...args, "--json"], looking);
      expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
      expect(JSON.parse(stdout)).toEqual(answer);
    },
  );

  test("a failed command with `--json` prints its error as one line of JSON on stderr", async () => {
    const body = {
      code: "NODE_NO_SUCH_DOMAIN",
      message: "no VM web",
      detail: { domain: "web" },
      exitCode: 1,
    };
    await using daemon = await startTestDaemon({ show: () => Promise.reject(new ApiError(body)) });
    const { code, stdout, stderr } = await runSojourn(["show", "web", "--json"], daemon);
    expect({ code, stdout }).toEqual({ code: 1, stdout: "" });
    expect(JSON.parse(stderr)).toEqual({ error: body });
  });
});

test("`join` reads a token from a file, even if an editor has saved it as UTF-16", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-cli-"));
  await writeFile(join(folder, "token.txt"), Buffer.from(`\uFEFF${"A".repeat(80)}\r\n`, "utf16le"));
  const { code, stderr } = await runSojourn(["join", "./token.txt", "--data-dir", folder], { cwd: folder });
  expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining("a part of it is missing") });
  await rm(folder, { recursive: true });
});

describe("for a command about one domain", () => {
  test.each([
    ["start", "started web\n"],
    ["stop", "stopped web\n"],
    ["destroy", "destroyed web\n"],
    ["cancel", "cancelled the migration of web: it stays on alpha\n"],
  ] as const)("`%s` prints what was done", async (verb, said) => {
    const asked: unknown[] = [];
    const handler = (params: { domain: string }) => {
      asked.push(params);
      const done = { domain: "id-1", name: params.domain, state: "running" as const };
      return { ...done, migration: "id-2", hostName: "alpha" };
    };
    await using daemon = await startTestDaemon({ [verb]: handler });
    expect(await runSojourn([verb, "web"], daemon)).toEqual({ code: 0, stdout: said, stderr: "" });
    // `anywhere` passes the command on to the domain's host. `destroy` does not set it: it cuts a guest's power only
    // on the host where it is typed.
    expect(asked).toEqual([{ domain: "web", ...(verb !== "destroy" && { anywhere: true }) }]);
  });

  test("`verify` exits with 1 if the guest has found errors", async () => {
    const report = { domain: "id-1", name: "web", blocksChecked: 1000, pagesChecked: 1, durationMs: 1234 };
    const answers = [
      { ...report, ok: true, errors: 0 },
      { ...report, ok: false, errors: 2, detail: { block: 17 } },
    ];
    await using daemon = await startTestDaemon({ verify: () => answers.shift()! });
    expect(await runSojourn(["verify", "web"], daemon)).toEqual({
      code: 0,
      stdout: "web is whole: 1000 blocks and 1 page checked in 1.2 s\n",
      stderr: "",
    });
    expect(await runSojourn(["verify", "web"], daemon)).toEqual({
      code: 1,
      stdout: "web has 2 errors: 1000 blocks and 1 page checked in 1.2 s\n  block  17\n",
      stderr: "",
    });
  });
});

describe("with a wrong command line", () => {
  const wrong: readonly [args: string[], complaint: RegExp][] = [
    [["migrat", "web", "beta"], /unknown command 'migrat'; Did you mean migrate\?/],
    [["list", "--jsno"], /unknown option '--jsno'; Did you mean --json\?/],
    [["migrate", "web"], /to which host\?/],
    [["list", "web"], /too many arguments/],
    [["create", "web", "--hypervisor", "qemu"], /the guest needs memory: add --memory/],
    [["create", "--memory", "1MiB"], /the VM needs a name/],
    [["create", "web", "--memory", "much"], /argument 'much' is invalid. It must be a size/],
    [["create", "web", "--memory", "512"], /did you mean 512MiB\?/],
    [["create", "web", "--memory", "1GB"], /write 1GiB/],
    [["create", "web", "--memory", "1,5G"], /write 1\.5G/],
    [["create", "web", "--disk", "root=20"], /did you mean 20GiB\?/],
    [["create", "web", "--disk", "root=package.json"], /root=\.\/package\.json/],
    [["migrate", "web", "beta", "--bandwidth", "100"], /did you mean 100MiB\?/],
    [["bandwidth", "web", "5MiB@8"], /as in 5MiB@8-18/],
    [["bandwidth", "web", "5MiB@8-25"], /as in 5MiB@8-18/],
    [["create", "web", "--memory", "1MiB", "--disk", "root"], /NAME=SIZE or NAME=PATH/],
    [["create", "web", "--memory", "1MiB", "--seed", "-1"], /argument '-1' is invalid/],
    [
      ["create", "web", "--memory", "1MiB", "--config", "{}", "--workload", "web"],
      /--config replaces all settings/,
    ],
    [["create", "web", "--memory", "1MiB", "--config", "{"], /--config is not JSON/],
    [["create", "web", "--memory", "1MiB", "--config", "missing.json"], /there is no file missing\.json/],
    [["create", "web", "--memory", "1MiB", "--config", "."], /\. is a folder\. --config takes/],
    [
      ["create", "web", "--memory", "1MiB", "--config", '{"seed": 1, "seed": 2}'],
      /seed twice, in lines 1 and 1/,
    ],
    [["migrate", "web", "beta", "--iterations", "0"], /whole number from 1/],
  ];
  test.each(wrong)("the command %j fails with a hint, and asks no daemon", async (args, complaint) => {
    const { code, stdout, stderr } = await runSojourn(args, { socketPath: "/nowhere/api.sock" });
    expect({ code, stdout }).toEqual({ code: 2, stdout: "" });
    expect(stderr).toMatch(complaint);
    expect(stderr).toMatch(/^sojourn: .* \(USAGE\)\n {2}remedy: (see )?`sojourn .*`.*\n$/);
  });

  test("`sojourn` without a command prints the help", async () => {
    const { code, stdout, stderr } = await runSojourn([]);
    expect({ code, stdout }).toEqual({ code: 2, stdout: "" });
    expect(stderr).toContain("Usage: sojourn");
  });

  test("`sojourn help` with an unknown command prints which commands there are", async () => {
    const { code, stderr } = await runSojourn(["help", "migrat"]);
    expect(code).toBe(2);
    expect(stderr).toContain("Usage: sojourn");
    expect(stderr).toContain("sojourn: there is no such command (USAGE)");
  });

  test("a command whose parameters the daemon refuses exits with 2, too", async () => {
    await using daemon = await startTestDaemon({});
    const { code, stderr } = await runSojourn(
      ["create", "../web", "--hypervisor", "wasm", "--memory", "1MiB"],
      daemon,
    );
    expect(code).toBe(2);
    expect(stderr).toMatch(/the VM's name "..\/web" must begin with a letter or digit.*\(USAGE\)/);
  });
});

test("a command that cannot write its output to a full disk fails with a one-line error", async () => {
  const full = await open("/dev/full", "w");
  const child = spawn(process.execPath, [EXECUTABLE, "help", "list"], { stdio: ["ignore", full.fd, "pipe"] });
  const [stderr, [code]] = await Promise.all([text(child.stderr!), once(child, "close")]);
  await full.close();
  expect(stderr).toMatch(/^sojourn: the output cannot be written \(ENOSPC.*\n$/);
  expect(code).toBe(1);
});

describe("when a user asks for help", () => {
  test("the help of every command is short and has an example", async () => {
    const { code, stdout } = await runSojourn(["help", "--all"]);
    expect(code).toBe(0);
    const commands = [...stdout.matchAll(/^ {2}([a-z][a-z-]+)(?:\|| )/gm)].map((match) => match[1]!);
    expect(commands.sort().join(" ")).toBe(
      "allow audit backup bandwidth cancel check completion console create destroy doctor down drain end export help history hosts import info init invite join label leave list logs maintain members " +
        "migrate nbd-serve network operator-key plan points protect purge reboot recover release repair replicas resize restore revoke rotate-secret set setup show start status stop " +
        "token try ui undrain up verify version watch",
    );
    for (const command of commands.filter((name) => name !== "help")) {
      const help = await runSojourn([command, "--help"]);
      expect(help.code, command).toBe(0);
      expect(help.stdout, command).toMatch(new RegExp(`Example:\n {2}sojourn ${command}`));
      // The help of `up` may be longer, because it has a line for each setting.
      const settings = command === "up" ? optionsOf(NodeConfigSchema).length : 0;
      expect(help.stdout.split("\n").length - settings, command).toBeLessThan(50);
    }
  });

  test("`--version` prints the version of the package", async () => {
    expect(await runSojourn(["--version"])).toEqual({ code: 0, stdout: "0.7.0\n", stderr: "" });
  });
});

describe("without a daemon", () => {
  test("a command without a daemon fails, and names the socket and the remedy", async () => {
    expect(await runSojourn(["list"], { socketPath: "/nowhere/api.sock" })).toEqual({
      code: 1,
      stdout: "",
      stderr:
        "sojourn: no daemon answers at /nowhere/api.sock (CONTROL_NO_DAEMON)\n" +
        "  remedy: start it with `systemctl start sojourn` (without the service: `sojourn up`), or name another socket with --address or SOJOURN_ADDR\n",
    });
  });

  test("`--address` overrides SOJOURN_ADDR", async () => {
    const { code } = await runSojourn(["list", "--address", looking.socketPath], { socketPath: "/nowhere" });
    expect(code).toBe(0);
  });
});
