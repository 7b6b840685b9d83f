import { describe, expect, test } from "vitest";
import { z } from "zod";
import { API_METHODS, METHODS, methodOf } from "../../../node/contract/methods.ts";
import { CheckedClient } from "../../../testnet/harness/checked-client.ts";
import * as samples from "./samples.ts";
import { startTestDaemon } from "./test-daemon.ts";

describe("in the control API", () => {
  test("the audit log records only parameters that the question has", () => {
    const strange = API_METHODS.flatMap((method) => {
      const { params, audited } = methodOf(method);
      const known = JSON.stringify(z.toJSONSchema(params, { io: "input", unrepresentable: "any" }));
      return (audited || [])
        .filter((name) => !known.includes(`"${name}":`))
        .map((name) => `${method}: ${name}`);
    });
    expect(strange).toEqual([]);
  });

  test("members and visitors can ask no question that changes something", () => {
    const open = API_METHODS.map(methodOf).filter(({ isOpenToMembers, http }) => isOpenToMembers || http);
    expect(open.length).toBeGreaterThan(5);
    expect(open.filter(({ audited }) => audited !== false)).toEqual([]);
  });

  test.each([
    ["info", samples.hostInfo],
    ["hosts", samples.hostRows],
    ["list", [samples.domainRow, samples.migratingRow]],
    ["show", samples.domainDetail],
    ["plan", samples.planRows],
    ["migrate", samples.hopReport],
    ["replicas", samples.replicaRows],
    ["history", samples.historyRows],
  ] as const)(
    "the result schema of %s accepts a valid result, and refuses one with an unknown field",
    (method, sample) => {
      expect(METHODS[method].result.parse(sample)).toEqual(sample);
      const row = Array.isArray(sample) ? [{ ...sample[0], colour: "blue" }] : { ...sample, colour: "blue" };
      expect(METHODS[method].result.safeParse(row).success).toBe(false);
    },
  );

  test("the tests' API client refuses results and events that do not fit their schemas", async () => {
    await using daemon = await startTestDaemon({
      info: () => ({ ...samples.hostInfo, domains: -1 }),
      migrate: (_, { emit }) => {
        emit({ ...samples.progress, phase: 7 as unknown as string });
        return samples.hopReport;
      },
    });
    const client = await CheckedClient.connect(daemon);
    await expect(client.call("info", {})).rejects.toThrow("the result of info is not as");
    await expect(client.call("migrate", { domain: "web", to: "beta" })).rejects.toThrow(
      "an event of migrate is not as",
    );
    await client.close();
  });
});
