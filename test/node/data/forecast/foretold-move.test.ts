import { expect, test } from "vitest";
import { ForetoldMove } from "../../../../node/data/forecast/foretold-move.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { SourceStory } from "../../../protocol/source-story.ts";

test("an error in a forecast is logged, and the migration goes on without a forecast", () => {
  const warnings: string[] = [];
  const clock = { nowMs: () => 0, wallMs: () => 0 };
  const log = { ...NO_LOG, warn: (message: string) => void warnings.push(message) };
  const forecasts = { known: () => Promise.reject(new Error("no store")) };
  const story = new SourceStory();
  const broken = (): number => {
    throw new Error("no count");
  };
  const parts = { clock, log, forecasts, self: "A" } as unknown as ConstructorParameters<
    typeof ForetoldMove
  >[0];
  const move = new ForetoldMove(parts, story.context, {
    bytesPerSecondMax: () => Number.POSITIVE_INFINITY,
    memorySent: broken,
    zeroesSent: () => 0,
  });
  story.toPreCopy();
  move.observe(story.state);
  expect(move.progress(story.state)).toEqual({});
  expect(warnings).toContain("the migration has no forecast");
});
