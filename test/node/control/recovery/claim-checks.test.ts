import { afterEach, expect, test } from "vitest";
import { ClaimChecks, type ClaimChecksDeps } from "../../../../node/control/recovery/claim-checks.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const QUIET_MS = 300_000;

let checks: ClaimChecks | undefined;
afterEach(() => checks?.stop());

async function stage(
  quietMs: (domain: string) => number | Promise<number>,
  domains = ["web", "db"],
  checkAll: ClaimChecksDeps["checkAll"] = async () => new Map(),
) {
  const metadata = new MemoryMetadata();
  for (const id of domains) await metadata.domains.put(domainRecord({ id, name: id }), { sync: false });
  const clock = { nowMs: () => nowMs, wallMs: () => nowMs };
  let nowMs = 1;
  const checked: string[] = [];
  checks = new ClaimChecks({
    metadata,
    clock,
    log: NO_LOG,
    check: async (domain) => {
      checked.push(domain);
      return quietMs(domain);
    },
    checkAll,
  });
  /** Lets time pass, and returns which domains are checked then. */
  const after = async (ms: number): Promise<string[]> => {
    nowMs += ms;
    await checks!.checkDue();
    await new Promise((resolve) => setImmediate(resolve));
    return checked.splice(0).sort();
  };
  return { after, checked };
}

test("a domain that nobody else claims is checked again only after five minutes, or when there is news", async () => {
  const { after, checked } = await stage(() => QUIET_MS);
  expect(await after(0)).toEqual(["db", "web"]);
  expect(await after(10_000)).toEqual([]);
  checks!.heard("web");
  expect(checked.splice(0)).toEqual(["web"]);
  expect(await after(QUIET_MS - 10_000)).toEqual(["db"]);
});

test("a domain that another host claims is checked each time", async () => {
  const { after } = await stage((domain) => (domain === "web" ? 0 : QUIET_MS));
  expect(await after(0)).toEqual(["db", "web"]);
  expect(await after(10_000)).toEqual(["web"]);
  expect(await after(10_000)).toEqual(["web"]);
});

test("news that arrive during a check lead to another one", async () => {
  const ended = Promise.withResolvers<void>();
  const { after } = await stage(() => ended.promise.then(() => QUIET_MS));
  expect(await after(0)).toEqual(["db", "web"]);
  checks!.heard("web");
  ended.resolve();
  await new Promise((resolve) => setImmediate(resolve));
  expect(await after(10_000)).toEqual(["web"]);
});

test("at the start of a host with many domains, a few are checked at a time, and all in the end", async () => {
  const domains = Array.from({ length: 100 }, (_, index) => `d-${index}`);
  let running = 0;
  let most = 0;
  const { checked } = await stage(async () => {
    most = Math.max(most, ++running);
    await new Promise((resolve) => setImmediate(resolve));
    running -= 1;
    return QUIET_MS;
  }, domains);
  await checks!.checkDue();
  await expect.poll(() => checked).toHaveLength(domains.length);
  expect(most).toBeLessThanOrEqual(8);
});

test("many domains are checked at once, and by themselves only if that does not rule out a rival", async () => {
  const together: string[][] = [];
  const answered = Promise.withResolvers<void>();
  const { after, checked } = await stage(
    () => QUIET_MS,
    ["web", "db", "mail"],
    async (domains) => {
      together.push([...domains]);
      await answered.promise;
      return new Map(domains.filter((domain) => domain !== "mail").map((domain) => [domain, QUIET_MS]));
    },
  );
  expect(await after(0)).toEqual([]);
  // This news comes before the answer, which may be older.
  checks!.heard("db");
  answered.resolve();
  await expect.poll(() => checked.splice(0).sort()).toEqual(["db", "mail"]);
  expect(await after(10_000)).toEqual([]);
  expect(together.map((domains) => domains.toSorted())).toEqual([["db", "mail", "web"]]);
  checks!.met(["web"]);
  expect(together.at(-1)).toEqual(["web"]);
});
