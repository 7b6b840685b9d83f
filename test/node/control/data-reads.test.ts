import { expect, test } from "vitest";
import { DataReads } from "../../../node/control/data-reads.ts";
import type { DataSide } from "../../../node/ipc/data-side.ts";

test("a question that the data process does not answer fails in time, and the next ones at once, until it answers", async () => {
  const asked: PromiseWithResolvers<unknown>[] = [];
  const ask = (): Promise<unknown> => {
    const question = Promise.withResolvers<unknown>();
    asked.push(question);
    return question.promise;
  };
  const service = new DataReads({ withinMs: 1 }).of({
    status: { reportAll: ask },
    domains: { start: ask },
  } as unknown as DataSide);
  const silent = { code: "DATA_PROCESS_SILENT" };
  await expect(service.status.reportAll([])).rejects.toMatchObject(silent);
  await expect(service.status.reportAll([])).rejects.toMatchObject(silent);
  expect(asked).toHaveLength(1);
  // A command is sent nevertheless, and waits as long as it takes.
  const started = service.domains.start("web");
  asked[0]!.resolve([]);
  asked[1]!.resolve("started");
  expect(await started).toBe("started");
  const answer = service.status.reportAll([]);
  asked[2]!.resolve(["a look"]);
  expect(await answer).toEqual(["a look"]);
});
