/** Tests the commands that take several VMs, and the filters of `list`. */

import { expect, test } from "vitest";
import { STATES } from "../../../node/cli/list.ts";
import type { ApiHandlers, DomainRow, MemberRow } from "../../../node/contract/api.ts";
import { DomainRowState } from "../../../node/contract/schemas/domains.ts";
import { ApiError } from "../../../node/errors/control-errors.ts";
import { NodeError } from "../../../node/errors/errors.ts";
import { domainRow, hopReport, hostRows, progress } from "../api/samples.ts";
import { startTestDaemon, type TestDaemon } from "../api/test-daemon.ts";
import { runSojourn } from "./run-sojourn.ts";

const [alpha, beta] = hostRows as readonly [MemberRow, MemberRow];

function vm(name: string, more: Partial<DomainRow> = {}): DomainRow {
  return { ...domainRow, id: `id-of-${name}`, name, host: alpha.host, ...more };
}

const VMS = [
  vm("web", { labels: { app: "shop", tier: "front" } }),
  vm("db", { labels: { app: "shop" }, state: "shutoff" }),
  vm("mail", { host: beta.host, state: "crashed" }),
];

/** Starts a daemon with three VMs. `started` collects the VMs that it was asked to start. */
async function daemonWith(handlers: Partial<ApiHandlers> = {}): Promise<TestDaemon & { started: string[] }> {
  const started: string[] = [];
  const daemon = await startTestDaemon({
    list: () => VMS,
    members: () => [alpha, beta],
    show: ({ domain: query }) => {
      const found = VMS.find(({ id }) => id.startsWith(query));
      if (found === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
      return { ...found, hypervisor: "wasm", advice: "" };
    },
    start: ({ domain }) => {
      started.push(domain);
      if (domain === "id-of-mail") throw new NodeError("DOMAIN_ELSEWHERE", { domain: "mail", host: "beta" });
      return { domain, name: domain.replace("id-of-", ""), state: "running" };
    },
    ...handlers,
  });
  return { ...daemon, started };
}

function type(daemon: TestDaemon, line: string): ReturnType<typeof runSojourn> {
  return runSojourn(line.split(" "), daemon);
}

test("one failure does not stop the other VMs, and each VM is started once", async () => {
  await using daemon = await daemonWith();
  const { code, stdout, stderr } = await type(daemon, "start mail web db id-of-web");
  expect(code).toBe(1);
  expect(stdout).toMatch(/started db\n(.*\n)?2 of 3 VMs started; failed: mail\n$/);
  expect(stderr).toMatch(/^sojourn: mail: .*\(DOMAIN_ELSEWHERE\)\n {2}remedy:/);
  expect(daemon.started.toSorted()).toEqual(["id-of-db", "id-of-mail", "id-of-web"]);
});

test("--json has each VM's usual result or error; for one name it is that result alone", async () => {
  await using daemon = await daemonWith();
  const result = JSON.parse((await type(daemon, "start id-of-web --json")).stdout);
  expect(result).toEqual({ domain: "id-of-web", name: "web", state: "running" });
  expect(JSON.parse((await type(daemon, "start web mail --json")).stdout)).toMatchObject({
    ok: false,
    domains: [
      { name: "web", ok: true, result },
      { name: "mail", ok: false, error: { code: "DOMAIN_ELSEWHERE" } },
    ],
  });
});

test.each([
  ["start web bd", 1, 'no VM is called "bd"'],
  ["start db id", 1, 'no VM is called "id"'],
  ["start --label app=shpo", 2, "no VM has the label app=shpo"],
  ["start web --label app=shop", 2, "not both"],
  ["migrate --label app=shop", 2, "to which host"],
  ["start", 2, "missing required argument"],
  ["migrate web db betta", 1, "HOST_UNKNOWN"],
  ["migrate web alpha --to beta", 2, "two destinations"],
  ["check web db --accept", 2, "name one VM"],
])("`%s` does nothing", async (line, code, complaint) => {
  await using daemon = await daemonWith();
  expect(await type(daemon, line)).toMatchObject({
    code,
    stdout: "",
    stderr: expect.stringContaining(complaint),
  });
  expect(daemon.started).toEqual([]);
});

test("`migrate` counts a VM that is there already as arrived, and exits with the highest code", async () => {
  await using daemon = await daemonWith({
    migrate: ({ domain, to }) => {
      if (domain === "id-of-mail") throw new NodeError("MIGRATION_TO_SELF", { domain, host: to });
      if (domain === "id-of-db") throw new ApiError({ code: "UNDECIDED", message: "in doubt", exitCode: 4 });
      return hopReport;
    },
  });
  expect(await type(daemon, "migrate web mail --to beta")).toMatchObject({ code: 0 });
  expect(await type(daemon, "migrate id-of-mail beta")).toMatchObject({
    code: 0,
    stdout: "mail is on beta already\n",
  });
  const { code, stdout } = await type(daemon, "migrate web db mail beta");
  expect([code, stdout.split("\n").at(-2)]).toEqual([4, "2 of 3 VMs arrived; failed: db"]);
});

test("a repeated command succeeds for a VM that is as wanted, also on a host that takes no commands", async () => {
  const refuse = (): never => {
    throw new NodeError("COMMANDS_NOT_TAKEN", { host: "beta", from: "alpha", command: "migrate" });
  };
  await using daemon = await daemonWith({ migrate: refuse, stop: refuse, start: refuse });
  for (const [line, failed] of [
    ["migrate web mail beta", "web"],
    ["stop web db mail", "web"],
    ["start web mail", "mail"],
  ] as const)
    expect((await type(daemon, line)).stdout, line).toMatch(new RegExp(`; failed: ${failed}\\n$`));
});

test("`migrate --detach` queues more migrations than one connection may have open", async () => {
  const many = Array.from({ length: 70 }, (_, number) => vm(`vm${number}`));
  await using daemon = await daemonWith({
    list: () => many,
    migrate: (_, { emit }) => new Promise(() => emit(progress)),
  });
  const { code, stdout } = await type(
    daemon,
    `migrate ${many.map(({ name }) => name).join(" ")} beta --detach`,
  );
  expect([code, stdout.split("\n").at(-2)]).toEqual([0, "70 of 70 VMs on the way or arrived"]);
});

test("labels select the VMs that have all of them, and a partial list is no success", async () => {
  let members = [alpha, beta];
  await using daemon = await daemonWith({ members: () => members });
  expect(await type(daemon, "list -q --label app=shop")).toMatchObject({ stdout: "db\nweb\n" });
  const line = "start --label app=shop --label tier=front";
  expect(await type(daemon, line)).toMatchObject({ code: 0, stdout: "started web\n1 of 1 VM started\n" });
  members = [alpha, { ...beta, unlisted: 1 }];
  expect(await type(daemon, line)).toMatchObject({ code: 1, stderr: expect.stringContaining("partial") });
});

test("a VM that is off counts as stopped", async () => {
  await using daemon = await daemonWith({
    stop: ({ domain }) =>
      Promise.reject(new NodeError("DOMAIN_STATE", { domain, state: "shutoff", wanted: "running" })),
  });
  expect([(await type(daemon, "stop web db")).code, (await type(daemon, "stop id-of-db")).code]).toEqual([
    0, 0,
  ]);
});

test("`protect --all` takes every VM; with --on, not those of that host", async () => {
  const asked: string[] = [];
  await using daemon = await daemonWith({
    hosts: () => [alpha, beta],
    protect: ({ domain }) => {
      asked.push(domain);
      return { domain, name: domain, protection: [] };
    },
  });
  const { code, stdout } = await type(daemon, "protect --all --on beta");
  expect({ code, asked }).toEqual({ code: 0, asked: ["id-of-db", "id-of-web"] });
  expect(stdout).toContain("`sojourn protect mail --auto` chooses another host");
  expect((await type(daemon, "protect web --all --auto")).code).toBe(2);
});

test("`check` fails if one VM's check finds damage", async () => {
  await using daemon = await daemonWith({
    check: ({ domain }) => ({
      domain,
      name: domain,
      ok: domain !== "id-of-web",
      isComplete: true,
      copies: [],
    }),
  });
  const { code, stdout } = await type(daemon, "check web db");
  expect([code, stdout.split("\n").at(-2)]).toEqual([1, "1 of 2 VMs passed the check; failed: web"]);
});

test("`list` filters, and says that it is partial unless the filter leaves that host out", async () => {
  await using daemon = await daemonWith({ members: () => [alpha, { ...beta, unlisted: 7 }] });
  expect(await type(daemon, "list -q --state shutoff crashed")).toMatchObject({
    stdout: "db\nmail\n",
    stderr: expect.stringContaining("partial: it lacks 7 VMs of beta"),
  });
  expect(await type(daemon, "list -q --host alpha")).toMatchObject({ stdout: "db\nweb\n", stderr: "" });
  expect(STATES).toEqual(DomainRowState.options);
});
