import { execFileSync } from "node:child_process";
import { expect, test } from "vitest";
import { asUnit, unitSettings } from "../../testnet/harness/daemon-unit.ts";

test("a lab's daemon has the umask and the environment of the systemd unit", () => {
  const [program = "", ...args] = asUnit(["sh", "-c", "echo $(umask) $SOJOURN_HOOK_UMASK"]);
  expect(execFileSync(program, args, { encoding: "utf8" })).toBe("0077 0022\n");
});

test("the labs follow a change of the unit, and fail on a setting that they cannot apply", () => {
  const settings = unitSettings("[Service]\nUMask=0027\nLimitNOFILE=100\nEnvironment=A=1 B=2\n");
  const script = `${settings} echo $(umask) $(ulimit -n) $A $B`;
  expect(execFileSync("sh", ["-c", script], { encoding: "utf8" })).toBe("0027 100 1 2\n");
  expect(() => unitSettings("LimitMEMLOCK=infinity\n")).toThrow(/cannot apply LimitMEMLOCK/);
});
