/**
 * The systemd units of a host. `sojourn.service` is the daemon: it may be restarted at any time, and guests do not
 * notice. `sojourn-domains.service` starts the VMs when the host boots, and shuts them down or moves them away (drains
 * them) when the host shuts down. `sojourn-port.service` keeps the HTTP port from other users while the daemon is down.
 * A socket unit would do that too, but any client would then start a daemon that the operator has stopped.
 *
 * systemd stops units in the reverse order of their start. So at a shutdown, the VMs are drained while the daemon still
 * serves their virtual disks. Then the daemon ends, and neither xendomains nor libvirt-guests finds a VM of Sojourn
 * that it would save or shut down.
 */

import { toType } from "../../../protocol/command-text.ts";
import { keyFile } from "../../config/data-folder.ts";
import { HOOKS } from "../../config/hooks-folder.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { MARK, withChecksum } from "../../system/marked-file.ts";
import { PORT_UNIT } from "../../system/own-unit.ts";
import type { HostEntry } from "./host-entries.ts";

export type UnitOptions = {
  /** The command that starts Sojourn: the program and its first arguments. */
  program: readonly string[];
  dataDir: string;
};

export const UNIT_FOLDER = "/etc/systemd/system";
export const DAEMON_UNIT = "sojourn.service";
export const DOMAINS_UNIT = "sojourn-domains.service";
const TARGET = "multi-user.target";
/** Here an administrator says what happens to the VMs when the host shuts down and boots. */
export const SETTINGS_FILE = "/etc/default/sojourn";
/** Before this target, udev may not have made the links to zvols, and such a disk would look deleted. */
const ZVOLS_TARGET = "zfs-volumes.target";
const XEN_UNITS = [
  ...["xen.service", "xenstored.service", "xen-init-dom0.service", "xenconsoled.service"],
  "xendomains.service",
];
/**
 * At shutdown, systemd ends libvirt's guests as soon as this target has stopped. The target affects the stop order only
 * if it was started. `libvirt-guests.service` starts it, but that service may be disabled.
 */
const GUESTS_TARGET = "virt-guest-shutdown.target";
/** `libvirt-guests` shuts guests down or saves them. The others are libvirt's daemons: the single one, and the modular ones. */
const LIBVIRT_UNITS = [
  GUESTS_TARGET,
  "libvirt-guests.service",
  "libvirtd.service",
  "virtqemud.service",
  "virtnetworkd.service",
  "virtstoraged.service",
  "virtnodedevd.service",
  "virtnwfilterd.service",
  "virtsecretd.service",
  "virtinterfaced.service",
  "virtlogd.service",
  "virtlockd.service",
];

export function unitEntries(options: UnitOptions): HostEntry[] {
  const { dataDir } = options;
  const file = (name: string, text: string, what: string): HostEntry => {
    return { kind: "file", path: `${UNIT_FOLDER}/${name}`, text: withChecksum(text), mode: 0o644, what };
  };
  const enabled = (name: string, what: string): HostEntry => {
    const path = `${UNIT_FOLDER}/${TARGET}.wants/${name}`;
    return { kind: "link", path, target: `${UNIT_FOLDER}/${name}`, what };
  };
  return [
    file(DAEMON_UNIT, daemonUnit(options), "the daemon as a service"),
    file(DOMAINS_UNIT, domainsUnit(options), "VMs drained before a shutdown, and back after a boot"),
    file(PORT_UNIT, portUnit(options), "the HTTP port stays taken while the daemon is down"),
    enabled(DAEMON_UNIT, "the daemon starts with the host"),
    enabled(DOMAINS_UNIT, "the VMs follow it"),
    { kind: "folder", path: dataDir, mode: 0o700, what: "the data folder" },
    {
      kind: "folder",
      path: `${dataDir}/hooks`,
      mode: 0o755,
      what: "programs of yours at the steps of a migration",
    },
    {
      kind: "file",
      path: `${dataDir}/hooks/README`,
      text: hooksReadme(),
      mode: 0o644,
      what: "which names they have",
    },
  ];
}

function daemonUnit({ program, dataDir }: UnitOptions): string {
  return `# ${MARK} ${toType`systemctl edit ${DAEMON_UNIT}`} keeps yours.
[Unit]
Description=Sojourn: moves running domains from host to host
Wants=network-online.target ${PORT_UNIT}
After=network-online.target ${ZVOLS_TARGET} ${XEN_UNITS.join(" ")}
# At a shutdown, this unit deactivates unused logical volumes. The daemon reads their write counters first.
After=blk-availability.service
# The disks of domains may have a file system of their own.
RequiresMountsFor=${quoted(hostPaths(dataDir).vbds)}
# The address on which the daemon listens may come late.
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart=${commandLine([...program, "up", "--data-dir", dataDir, "--existing-host"])}
# Not after \`sojourn leave\`, which ends the daemon well.
Restart=on-failure
RestartSec=1
# The configuration is wrong or the data folder is not mounted (2), or the program is gone (203): somebody has to mend that.
RestartPreventExitStatus=2 203
# Guests, their device models and Xen's helpers begin as processes of this unit and outlive the daemon: whoever stops
# or restarts it ends the daemon alone.
KillMode=process
OOMPolicy=continue
TimeoutStopSec=90
LimitNOFILE=65536
# A core dump of the daemon or of a guest's process would put the guest's memory on the disk.
LimitCORE=0
# No other user reads what the daemon writes. Hooks have the usual mask: they may write files for other programs.
UMask=0077
Environment=SOJOURN_HOOK_UMASK=0022
TasksMax=infinity

[Install]
WantedBy=${TARGET}
`;
}

function portUnit({ program, dataDir }: UnitOptions): string {
  return `# ${MARK} ${toType`systemctl edit ${PORT_UNIT}`} keeps yours.
[Unit]
Description=Sojourn: keeps the HTTP port from other users while the daemon is down
# Before users can start programs. The daemon does not wait for this unit.
Before=systemd-user-sessions.service cron.service atd.service
ConditionPathExists=${keyFile(dataDir).replaceAll("%", "%%")}
# Each start of the daemon restarts this unit.
StartLimitIntervalSec=0

[Service]
Type=forking
ExecStart=${commandLine([...program, "up", "--data-dir", dataDir, "--hold-port"])}
# Another program may have the port for a while.
Restart=on-failure
RestartSec=30
`;
}

function domainsUnit({ program, dataDir }: UnitOptions): string {
  return `# ${MARK} ${toType`systemctl edit ${DOMAINS_UNIT}`} keeps yours.
# In ${SETTINGS_FILE}: DRAIN_OPTIONS="--to HOST" moves the domains away at a shutdown instead of ending them;
# UNDRAIN_OPTIONS= leaves those off that a power cut or a crash ended.
[Unit]
Description=Sojourn: this host's domains, ended in order before a shutdown and started again afterwards
Wants=${DAEMON_UNIT} ${GUESTS_TARGET}
After=${DAEMON_UNIT} ${ZVOLS_TARGET} ${XEN_UNITS.join(" ")}
# At a shutdown libvirt works on, and ends no guest, until the domains are drained.
After=${LIBVIRT_UNITS.join(" ")}
# A host that is not set up yet has no domains, and no daemon to wait for.
ConditionPathExists=${keyFile(dataDir).replaceAll("%", "%%")}

[Service]
Type=oneshot
RemainAfterExit=yes
Environment=${quoted(`SOJOURN_DATA=${dataDir}`)}
Environment=DRAIN_OPTIONS=
Environment=UNDRAIN_OPTIONS=--crashed
EnvironmentFile=-${SETTINGS_FILE}
# The minus: one domain that does not start is no failure of the unit, which would end all others at once.
ExecStart=-${commandLine([...program, "undrain", "--wait", "1h"])} $UNDRAIN_OPTIONS
# Not ExecStop, which systemd leaves out while domains still start: xendomains would then save those that run.
ExecStopPost=${commandLine([...program, "drain"])} $DRAIN_OPTIONS
TimeoutStartSec=infinity
# systemd forces the end of a shutdown after 30 minutes, and the daemon has to end before.
TimeoutStopSec=25min

[Install]
WantedBy=${TARGET}
`;
}

function hooksReadme(): string {
  const lines = Object.entries(HOOKS).map(([name, when]) => `  ${name.padEnd(12)}  ${when}`);
  return `${MARK}

An executable file of one of these names is run with one JSON object on its stdin:

${lines.join("\n")}
`;
}

/**
 * Writes a command for a systemd unit: puts words with blanks into quotes, and escapes the characters that systemd
 * interprets.
 */
function commandLine(words: readonly string[]): string {
  return words.map((word) => quoted(word.replaceAll("$", "$$$$"))).join(" ");
}

function quoted(word: string): string {
  const plain = word.replaceAll("%", "%%");
  return /^[\w./:=@%$+-]+$/.test(plain) ? plain : `"${plain.replace(/["\\]/g, "\\$&")}"`;
}
