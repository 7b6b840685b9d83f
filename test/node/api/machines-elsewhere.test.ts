/** Tests which machine a new domain of QEMU gets in a cluster whose hosts have different versions of QEMU. */

import { expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { settingsOfNew } from "../../../node/api/domains/machines-elsewhere.ts";
import { isMachineOpen, withBalloon, withMachine } from "../../../node/hypervisors/qemu/new-machine.ts";

const OLD = ["pc-q35-6.2", "pc-q35-7.2"];
const NEW = [...OLD, "pc-q35-8.2", "pc-q35-9.0", "pc-q35-10.0"];

type Answer = readonly string[] | "refuses" | "is silent";

/** `others`: what each other host answers. Fills `asked` with the hosts that are asked. */
function partsOf(others: Record<string, Answer>, asked: string[] = [], areUpdated = false): ApiDeps {
  const ask = async (host: string) => {
    asked.push(host);
    const answer = others[host]!;
    if (answer === "is silent") return new Promise(() => undefined);
    const machines = async () => {
      if (answer === "refuses") throw new Error("an invalid question");
      return answer;
    };
    return { ask: machines };
  };
  const data = {
    domains: {
      machines: async (config = "") => (isMachineOpen(config) ? NEW : []),
      withBalloon: async (config: string) => withBalloon(config),
      withMachine: async (...given: Parameters<typeof withMachine>) => withMachine(...given),
    },
  };
  const views = Object.keys(others).map((host) => ({ host, status: host === "gone" ? "dead" : "alive" }));
  return {
    peers: { ask, nameOf: (host: string) => host },
    membership: { views: () => views },
    versions: { allRun: async () => areUpdated },
    data: () => data,
  } as unknown as ApiDeps;
}

const created = (deps: ApiDeps, config = "{}", hypervisor = "qemu", notes: string[] = []) =>
  settingsOfNew(deps, { hypervisor, config } as Parameters<typeof settingsOfNew>[1], (text) =>
    notes.push(text),
  );

test("a new domain gets a machine that an old QEMU on another host can build, too", async () => {
  expect(await created(partsOf({ beta: NEW, gamma: OLD }))).toBe('{"machine":"pc-q35-7.2"}');
});

test("hosts that refuse, are silent or are away change nothing; those asked in vain are named", async () => {
  const asked: string[] = [];
  const notes: string[] = [];
  expect(
    await created(partsOf({ beta: "refuses", gamma: "is silent", gone: OLD }, asked), "{}", "qemu", notes),
  ).toBe("{}");
  expect(notes).toEqual([expect.stringContaining("without an answer from beta, gamma:")]);
  expect(asked).toEqual(["beta", "gamma"]);
});

test("no host is asked for a domain that names its machine, runs already, or is not of QEMU", async () => {
  const asked: string[] = [];
  const deps = partsOf({ beta: OLD }, asked);
  for (const config of ['{"machine":"pc-q35-9.0"}', '{"qmp":"/run/vm.qmp"}'])
    expect(await created(deps, config)).toBe(config);
  expect(await created(deps, "{}", "wasm")).toBe("{}");
  expect(asked).toEqual([]);
});

test("a new VM gets a balloon once all hosts know it, unless its settings decide otherwise", async () => {
  const updated = partsOf({ beta: NEW }, [], true);
  expect(await created(updated)).toBe('{"balloon":true}');
  expect(await created(partsOf({ beta: NEW }))).toBe("{}");
  for (const own of [
    { balloon: false },
    { qmp: "/run/vm.qmp" },
    { arguments: ["-usb"] },
    { machine: "microvm" },
  ])
    expect(JSON.parse(await created(updated, JSON.stringify(own)))).toEqual(own);
});
