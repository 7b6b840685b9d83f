import { expect, test } from "vitest";
import { FirstQuestions } from "../../../storage/files/first-questions.ts";

test("the paths of one file system share a few threads, and hold up no other path", async () => {
  const questions = new FirstQuestions(2);
  const answer = Promise.withResolvers<void>();
  let asked = 0;
  const hanging = [1, 2, 3, 4, 5].map((vm) =>
    questions.run(`/proc/vm-${vm}/root.img`, () => {
      asked++;
      return answer.promise;
    }),
  );
  expect(await questions.run("/srv/root.img", async () => "answered")).toBe("answered");
  expect(asked).toBe(2);
  answer.resolve();
  await Promise.all(hanging);
  expect(asked).toBe(5);
});
