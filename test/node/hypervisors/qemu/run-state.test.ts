import { describe, expect, it } from "vitest";
import { stateOf } from "../../../../node/hypervisors/qemu/run-state.ts";

describe("when QEMU reports its run state", () => {
  it.each([
    ["internal-error", false, "crashed"],
    ["shutdown", false, "shutoff"],
    ["running", true, "running"],
  ])("QEMU's run state %s (running: %s) means that the domain is %s", (status, running, state) => {
    expect(stateOf({ status, running })).toMatchObject({ state });
  });

  it("an unknown run state of QEMU does not end the domain, and is shown in QEMU's word", () => {
    expect(stateOf({ status: "colo", running: false })).toEqual({
      state: "suspended",
      detail: 'QEMU calls its state "colo"',
    });
    expect(stateOf({ status: "hibernating", running: true }).state).toBe("running");
  });
});
