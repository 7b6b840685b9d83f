import { expect, test } from "vitest";
import { DAEMON_UNIT, DOMAINS_UNIT, unitEntries } from "../../../../node/cli/setup/systemd.ts";
import { NodeError } from "../../../../node/errors/errors.ts";

function unitText(name: string, dataDir = "/var/lib/sojourn"): string {
  const entries = unitEntries({ program: ["/usr/bin/sojourn"], dataDir });
  const unit = entries.find((entry) => entry.kind === "file" && entry.path.endsWith(`/${name}`));
  return unit?.kind === "file" ? unit.text : "";
}

test("the daemon's systemd unit waits for the file systems of the data folder, and starts no new host without them", () => {
  expect(unitText(DAEMON_UNIT)).toMatch(/^RequiresMountsFor=\/var\/lib\/sojourn\/vbds$/m);
  expect(unitText(DAEMON_UNIT)).toMatch(/^ExecStart=.* --existing-host$/m);
  expect(unitText(DAEMON_UNIT, "/srv/a b")).toMatch(/^RequiresMountsFor="\/srv\/a b\/vbds"$/m);
  // Nobody would start the daemon of a host that is not set up yet, and the boot would wait for it for an hour.
  expect(unitText(DOMAINS_UNIT, "/srv/a 5%")).toMatch(/^ConditionPathExists=\/srv\/a 5%%\/host\.key$/m);
});

test("at a shutdown, libvirt and its guests are stopped only after the domains were drained", () => {
  const named = (setting: string): string[] =>
    [...unitText(DOMAINS_UNIT).matchAll(new RegExp(`^${setting}=(.*)$`, "gm"))].flatMap(([, units]) =>
      units!.split(" "),
    );
  const daemons = ["libvirtd", "virtqemud", "virtnetworkd", "virtstoraged", "virtlogd", "virtlockd"];
  expect(named("After")).toEqual(
    expect.arrayContaining([
      "libvirt-guests.service",
      "virt-guest-shutdown.target",
      ...daemons.map((name) => `${name}.service`),
    ]),
  );
  // A target that was never started is not stopped either, and so orders nothing.
  expect(named("Wants")).toContain("virt-guest-shutdown.target");
});

test("systemd starts the daemon again for as long as its address is missing, but not with a wrong configuration", () => {
  expect(unitText(DAEMON_UNIT)).toMatch(/^StartLimitIntervalSec=0$/m);
  const code = new NodeError("CONFIG_INVALID", { source: "config.json", issues: [] }).toBody().exitCode;
  expect(unitText(DAEMON_UNIT)).toMatch(new RegExp(`^RestartPreventExitStatus=${code} 203$`, "m"));
  expect(new NodeError("LISTEN_FAILED", { reason: "" }).toBody().exitCode).not.toBe(code);
});

test("the daemon's systemd unit hides the daemon's files from other users, and not those of hooks", () => {
  const entries = unitEntries({ program: ["/usr/bin/sojourn"], dataDir: "/var/lib/sojourn" });
  const unit = entries.find((entry) => entry.kind === "file" && entry.path.endsWith(`/${DAEMON_UNIT}`));
  expect(unit).toMatchObject({ text: expect.stringMatching(/^UMask=0077$/m) });
  expect(unit).toMatchObject({ text: expect.stringMatching(/^Environment=SOJOURN_HOOK_UMASK=0022$/m) });
});

test("the daemon and its guests write no core dumps", () => {
  expect(unitText(DAEMON_UNIT)).toMatch(/^LimitCORE=0$/m);
});
