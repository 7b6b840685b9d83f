/**
 * Tests the question that a host asks before a migration copies anything: what does the destination lack that the
 * domain needs? The user must learn the answer, and a domain that could not run there must stay on its host.
 */

import { beforeEach, expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { differencesOf } from "../../../node/api/migrations/host-differences.ts";
import { migrationHandlers } from "../../../node/api/migrations/migration-methods.ts";
import type { ApiCall } from "../../../node/contract/api.ts";
import type { HostDifference, Needy } from "../../../node/ipc/data-side.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { hopReport } from "./samples.ts";

const OLDER = { text: "its Xen is 4.14", isFatal: false };
const NO_BRIDGE = { text: "it has no bridge lan", isFatal: true };

let migrated: number;
let asked: Needy[];
beforeEach(() => {
  migrated = 0;
  asked = [];
});

/**
 * Makes a host with the domain `web`. `answer` lists what the other host lacks for this domain. Without `answer`, the
 * other host refuses the question.
 */
async function partsOf({
  needs = "{}",
  answer,
}: {
  needs?: string | undefined;
  answer?: readonly HostDifference[];
}): Promise<ApiDeps> {
  const metadata = new MemoryMetadata();
  const domain = { id: "d", name: "web", hypervisor: "xen", memoryBytes: 1, config: "{}", vbds: [] };
  await metadata.domains.put(
    { ...domain, generation: 1, owner: "self", state: "running", createdAt: 0 },
    { sync: true },
  );
  const asker = {
    host: "beta",
    ask: async () => [],
    differences: async (needy: Needy) => {
      asked.push(needy);
      if (answer === undefined) throw new Error("an invalid question");
      return answer;
    },
  };
  const data = {
    migrations: {
      dialAhead: async () => undefined,
      needs: async () => needs,
      migrate: async () => {
        migrated += 1;
        return hopReport;
      },
    },
    checks: { doubted: async () => undefined },
    plans: { learnMoves: async () => undefined },
  };
  return {
    self: "self",
    hostName: "alpha",
    metadata,
    log: NO_LOG,
    data: () => data,
    peers: {
      ask: async () => asker,
      views: () => [{ host: "beta", hostName: "beta" }],
      nameOf: () => "beta",
    },
    membership: { isTwice: () => false, view: () => ({ status: "alive", sinceMs: 0 }) },
    migrations: { completed: () => undefined, failed: () => undefined },
    networks: { all: () => [] },
    versions: { refuse: async () => undefined },
    recovery: { knowCustody: async () => undefined },
    onProgress: () => () => undefined,
    failover: { look: () => undefined },
  } as unknown as ApiDeps;
}

function migrate(deps: ApiDeps) {
  const call = { emit: () => undefined, signal: new AbortController().signal, caller: { uid: 0 } };
  return migrationHandlers(deps).migrate(
    { domain: "web", to: "beta" },
    call as unknown as ApiCall<"migrate">,
  );
}

test("a domain that could not run at the destination does not migrate, and the error says why", async () => {
  const deps = await partsOf({ answer: [OLDER, NO_BRIDGE] });
  await expect(migrate(deps)).rejects.toMatchObject({
    code: "HOST_UNFIT",
    message: "the VM cannot run on beta: it has no bridge lan",
  });
  expect(migrated).toBe(0);
});

test("a domain migrates despite minor differences, and to a host that cannot report differences", async () => {
  for (const answer of [{ answer: [OLDER] }, {}]) await migrate(await partsOf(answer));
  expect(migrated).toBe(2);
  expect(asked).toMatchObject([{ domain: { id: "d" }, needs: "{}" }, {}]);
});

test("no host is asked for differences if the domain needs nothing special, for example while it is off", async () => {
  const deps = await partsOf({ answer: [NO_BRIDGE] });
  const off = {
    ...deps,
    data: () => ({ ...deps.data(), migrations: { needs: async () => undefined } }),
  } as unknown as ApiDeps;
  expect(await (await differencesOf(off, "d"))("beta")).toEqual([]);
  expect(asked).toEqual([]);
});
