import { expect, test } from "vitest";
import { domainRow, hostInfo, hostRows } from "../api/samples.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { runSojourn } from "./run-sojourn.ts";

const row = {
  host: "12D3KooWBeta",
  hostName: "beta",
  since: "2026-01-02T03:04:05Z",
  by: "root (anna)",
  commands: ["migrate", "cancel"] as const,
};

test("`sojourn allow` gives a host the right to commands, lists that right, and withdraws it", async () => {
  const asked: unknown[] = [];
  await using daemon = await startTestDaemon({
    allow: (params) => {
      asked.push(params);
      return row;
    },
    allowed: () => [row],
    "allowed-folders": () => [],
    disallow: ({ host }) => ({ host, hostName: host }),
  });
  const said = async (...args: string[]) => (await runSojourn(["allow", ...args], daemon)).stdout;
  expect(await said("beta", "--only", "migrate, cancel")).toBe("beta may migrate, cancel this host's VMs\n");
  await said("beta");
  expect(asked).toEqual([{ host: "beta", only: ["migrate", "cancel"] }, { host: "beta" }]);
  expect(await said()).toMatch(/^beta +migrate, cancel +2026-01-02T03:04:05Z +root \(anna\)$/m);
  expect(await said("beta", "--withdraw")).toBe("beta may no longer run commands on this host\n");
});

test("`sojourn allow` takes several hosts, leaves this one out, and changes nothing if a name is mistyped", async () => {
  const asked: unknown[] = [];
  await using daemon = await startTestDaemon({
    hosts: () => hostRows,
    allow: (params) => {
      asked.push(params);
      return { ...row, isAdmin: true };
    },
  });
  const names = hostRows.map(({ hostName }) => hostName);
  expect((await runSojourn(["allow", ...names, "nobody", "--admin"], daemon)).code).not.toBe(0);
  expect(asked).toEqual([]);
  expect((await runSojourn(["allow", ...names, "--admin"], daemon)).stdout).toContain("as trusted as root");
  expect(asked).toEqual(hostRows.filter(({ self }) => !self).map(({ host }) => ({ host, admin: true })));
});

test.each([
  [["beta", "--only", "purge"], "use start, stop, migrate, cancel"],
  [["--withdraw"], "--withdraw and --only need the name of a host"],
  [["beta", "--withdraw", "--only", "start"], "--withdraw removes all permissions"],
])("`sojourn allow` refuses the arguments %j, and says why", async (args, why) => {
  await using daemon = await startTestDaemon({});
  const { code, stderr } = await runSojourn(["allow", ...args], daemon);
  expect({ code, stderr }).toMatchObject({ code: 2, stderr: expect.stringContaining(why) });
});

test("`drain` and `undrain` of another host concern that host's domains only, at the generation in the list", async () => {
  const asked: unknown[] = [];
  const there = { ...domainRow, host: "12D3KooWBeta", hostName: "beta" };
  const off = { ...there, id: "id-off", name: "off", state: "shutoff" } as const;
  const act = (params: { domain: string }) => {
    asked.push(params);
    return { domain: params.domain, name: "web", state: "running" } as const;
  };
  await using daemon = await startTestDaemon({
    info: () => hostInfo,
    hosts: () => hostRows,
    list: () => [{ ...domainRow, id: "id-here" }, there, off],
    stop: act,
    start: act,
    drained: () => [
      { domain: off.id, name: "off", generation: off.generation },
      { domain: "id-here", name: "moved here meanwhile", generation: 1 },
    ],
  });
  const request = { generation: there.generation, anywhere: true };
  expect((await runSojourn(["drain", "beta"], daemon)).stdout).toBe("stopped web\n");
  expect((await runSojourn(["undrain", "beta"], daemon)).stdout).toBe("started off\n");
  expect(asked).toEqual([
    { domain: there.id, ...request, drain: true },
    { domain: off.id, ...request },
  ]);
});
