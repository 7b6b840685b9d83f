/** Tests the times that `plan` predicts: before a domain has ever moved, afterwards, and after a restart. */

import { expect, test } from "vitest";
import type { HistoryRow, HopReport, PlanRow } from "../../node/contract/api.ts";
import { createDomain, sojourn, sojournJson } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("plan predicts no time for an unmeasured link, a guess once it is measured, and more after a migration", async () => {
  await createDomain(alpha, "web");
  const [unknown] = await sojournJson<PlanRow[]>(alpha, "plan", "web");
  expect(unknown).toMatchObject({ noForecast: expect.stringContaining("never measured") });
  expect(unknown).not.toHaveProperty("forecast");
  expect((await sojourn(alpha, "plan", "web")).stdout).toContain("sojourn plan web --measure");

  const [measured] = await sojournJson<PlanRow[]>(alpha, "plan", "web", "--measure");
  expect(measured!.forecast).toMatchObject({ total: { isGuess: true }, downtime: { isGuess: true } });
  expect(measured!.forecast!.restsOn[0]).toMatch(/measured at/);

  const first = await sojournJson<HopReport>(alpha, "migrate", "web", "beta");
  expect(first.forecast!.total.likelyMs).toBeGreaterThan(0);
  const stays = await sojournJson<HistoryRow[]>(alpha, "history", "web");
  expect(stays.at(-1)!.hop!.forecast).toEqual(first.forecast);

  // Beta has never sent anything to alpha, so it has no measurements of its own. It must ask alpha about the
  // migration that brought the domain to beta, and base its forecast on that.
  const [back] = await sojournJson<PlanRow[]>(beta, "plan", "web");
  expect(back!.forecast!.restsOn[0]).toContain("migrations from there");
  expect(back!.memoryBytes).toBeLessThan(8 * 2 ** 20);
  const second = await beta.call("migrate", { domain: "web", to: "alpha" });
  expect(second.forecast).toBeDefined();

  await alpha.restart();
  const [again] = await sojournJson<PlanRow[]>(alpha, "plan", "web");
  expect(again!.forecast!.restsOn[0]).toContain("last migrations there");
  expect(again!.accuracy).toMatchObject({ forecasts: 1 });
});

test("a migration's forecast counts with the limit that was typed for it", async () => {
  await createDomain(alpha, "slow");
  await alpha.call("plan", { domain: "slow", measure: true });
  const options = { bandwidthMaxBytesPerSecond: 1024 };
  const forecast = Promise.withResolvers<number>();
  const moving = alpha
    .call(
      "migrate",
      { domain: "slow", to: "beta", options },
      {
        onEvent: (progress) => progress.forecast && forecast.resolve(progress.forecast.total.likelyMs),
      },
    )
    .catch((error) => forecast.reject(error));
  // Its memory alone has megabytes.
  expect(await forecast.promise).toBeGreaterThan(1_000_000);
  await alpha.call("cancel", { domain: "slow" });
  await moving;
});
