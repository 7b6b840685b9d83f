/**
 * What systemd gives the daemon on a real host: its umask, environment and limits, read from the unit that
 * `sojourn setup` writes. Every lab without systemd starts its daemons with them.
 */

import { DAEMON_UNIT, unitEntries } from "../../node/cli/setup/systemd.ts";

/** For each limit that the unit may set, the option of the shell's `ulimit`. */
const ULIMIT_OPTIONS: Readonly<Record<string, string>> = { LimitCORE: "-c", LimitNOFILE: "-n" };

export function daemonUnitText(): string {
  const entries = unitEntries({ program: ["sojourn"], dataDir: "/var/lib/sojourn" });
  const unit = entries.find(({ kind, path }) => kind === "file" && path.endsWith(`/${DAEMON_UNIT}`));
  if (unit?.kind !== "file") throw new Error(`\`setup\` writes no ${DAEMON_UNIT}`);
  return unit.text;
}

/** Returns shell commands that apply the unit's settings. Throws if it has one that they cannot apply. */
export function unitSettings(unit = daemonUnitText()): string {
  const settings = [...unit.matchAll(/^(UMask|Environment\w*|Limit\w+)=(.*)$/gm)];
  return settings.map(([, name, value]) => `${commandFor(name!, value!)};`).join(" ");
}

/** Returns a command line that runs `command` with the unit's settings, as the same process. */
export function asUnit(command: readonly string[]): readonly string[] {
  return ["/bin/sh", "-c", `${unitSettings()} exec "$@"`, "sh", ...command];
}

function commandFor(name: string, value: string): string {
  if (name === "UMask") return `umask ${value}`;
  if (name === "Environment") return `export ${value}`;
  const option = ULIMIT_OPTIONS[name];
  if (option === undefined) throw new Error(`the labs cannot apply ${name} of ${DAEMON_UNIT}`);
  // Where this machine allows less than the unit asks for, its own limit stays.
  return `ulimit ${option} ${value} 2>/dev/null`;
}
