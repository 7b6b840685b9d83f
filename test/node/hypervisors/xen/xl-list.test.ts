import { describe, expect, it } from "vitest";
import { parseXlList, statusOf } from "../../../../node/hypervisors/xen/xl-list.ts";

const UUID = "448f33e7-73b9-47ab-92f7-de44d0b41cf9";
/** The first line that `xl list` prints in Xen 4.17. */
const HEAD =
  "Name                                        ID   Mem VCPUs\tState\tTime(s)   UUID                            Reason-Code\tSecurity Label";
const DOM0 =
  "Domain-0                                     0   760     1     r-----     236.4 00000000-0000-0000-0000-000000000000        -                -";
const BUILT = `linux                                        1     0     0     --p---       0.0 ${UUID}        -                -`;
const IDLE = `linux                                        1    96     1     ------      18.7 ${UUID}        -                -`;
const PRESERVED = `linux                                        1    96     1     ---sc-      19.5 ${UUID}        3                -`;

function one(line: string) {
  const [domain, ...others] = parseXlList(`${HEAD}\n${DOM0}\n${line}\n`);
  expect(others).toEqual([]);
  return domain!;
}

describe("when the output of `xl list` is read", () => {
  it("`xl list` is read as every domain but dom0", () => {
    expect(parseXlList(`${HEAD}\n${DOM0}\n`)).toEqual([]);
    expect(parseXlList(`${HEAD}\n${DOM0.replace("Domain-0", "(null)  ")}\n`)).toEqual([]);
    expect(one(IDLE)).toEqual({
      name: "linux",
      domid: 1,
      uuid: UUID,
      isPaused: false,
      isShutdown: false,
      isDying: false,
      reason: undefined,
    });
  });

  it("a domain without a name, or with an unknown letter in its state, is on the list, too", () => {
    expect(one(IDLE.replace("linux", "     "))).toMatchObject({ name: "", domid: 1 });
    expect(one(IDLE.replace("------", "--p--x"))).toMatchObject({ domid: 1, isPaused: true });
  });

  it("a line of `xl list` that cannot be read is an error", () => {
    expect(() => one(IDLE.replace("    96 ", "    ?? "))).toThrow(/cannot read: linux .* \?\? /);
  });

  it.each([
    ["has no CPU at this moment is running all the same", IDLE, false, "running"],
    ["is paused counts as suspended", BUILT, false, "suspended"],
    ["crashed and was preserved counts as crashed", PRESERVED, false, "crashed"],
    [
      "stopped for an unknown reason counts as suspended",
      PRESERVED.replace("  3  ", "  9  "),
      false,
      "suspended",
    ],
    [
      "starts another kernel counts as running",
      PRESERVED.replace("---sc-", "---sS-").replace("  3  ", "  5  "),
      false,
      "running",
    ],
    ["stopped without a reason counts as suspended", PRESERVED.replace("  3  ", "  -  "), false, "suspended"],
    [
      "was suspended counts as suspended",
      PRESERVED.replace("---sc-", "---ss-").replace("  3  ", "  2  "),
      false,
      "suspended",
    ],
    [
      "powered off counts as shut off",
      PRESERVED.replace("---sc-", "---s--").replace("  3  ", "  0  "),
      false,
      "shutoff",
    ],
    [
      "is being received counts as incoming",
      BUILT.replace("linux           ", "linux--incoming "),
      false,
      "incoming",
    ],
    [
      "was received completely counts as suspended",
      BUILT.replace("linux           ", "linux--incoming "),
      true,
      "suspended",
    ],
    ["is being destroyed counts as shut off", IDLE.replace("------", "--p--d"), false, "shutoff"],
    [
      "is being destroyed for its reboot counts as running",
      PRESERVED.replace("---sc-", "---s-d").replace("  3  ", "  1  "),
      false,
      "running",
    ],
  ])("a domain that %s", (_what, line, isWhole, state) => {
    expect(statusOf(one(line), { isWhole }).state).toBe(state);
  });

  it("a crashed domain that will restart is running, and a rebooting one that will not is off", () => {
    const stateOf = (line: string, options: object) => statusOf(one(line), { isWhole: false, options }).state;
    expect(stateOf(PRESERVED, { on_crash: "restart" })).toBe("running");
    const rebooting = PRESERVED.replace("---sc-", "---sr-").replace("  3  ", "  1  ");
    expect(stateOf(rebooting, { on_reboot: "destroy" })).toBe("shutoff");
  });
});
