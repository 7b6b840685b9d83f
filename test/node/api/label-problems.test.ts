import { expect, test } from "vitest";
import { brokenRules } from "../../../node/api/labels/label-problems.ts";
import type { DomainRow, MemberRow } from "../../../node/contract/api.ts";

const requires = { site: "berlin", rack: "b", disk: "fast" };
const web = { name: "web", host: "a", hostName: "alpha", state: "running", requires } as unknown as DomainRow;
const alpha = { host: "a", state: "alive", labels: { disk: "fast" } };

function remedyWith(other: Partial<MemberRow>): string | undefined {
  const members = [alpha, { host: "b", state: "alive", ...other }] as MemberRow[];
  return brokenRules({ now: new Date(), members, domains: [web] })[0]?.remedy;
}

test("a broken rule's remedy is a move only if a member has all labels", () => {
  const ending = "`sojourn label web --require site- --require rack-` on alpha";
  expect(remedyWith({ labels: requires })).toContain("`sojourn migrate web --auto`");
  expect(remedyWith({ labels: { site: "berlin" } })).toContain(ending);
  expect(remedyWith({ labels: requires, state: "revoked" })).toContain(ending);
});
