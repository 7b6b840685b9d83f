/** The text of `sojourn --help`: every command in one line, grouped by what a person wants to do. */

type Group = { title: string; commands: Readonly<Record<string, string>> };

/** The common commands come first. A line has at most 80 columns; `sojourn COMMAND --help` has the details. */
export const GROUPS: readonly Group[] = [
  {
    title: "See and move VMs",
    commands: {
      status: "say whether all is well, and what needs attention",
      list: "list the VMs of the cluster",
      show: "show one VM: its disks, replicas and problems",
      plan: "predict what a migration would send, and how long it takes",
      migrate: "live-migrate a VM with its disks to another host",
      bandwidth: "limit the bandwidth of a migration",
      cancel: "cancel a migration",
      ui: "print a link to this host's web page",
    },
  },
  {
    title: "Run VMs",
    commands: {
      create: "create a VM, or register one of libvirt, Xen or QEMU",
      start: "boot a VM",
      stop: "shut a VM down",
      reboot: "shut a VM down and boot it again",
      destroy: "power a VM off; with --purge, delete it",
      set: "rename a VM, or change its memory, CPUs, disks or network",
      resize: "enlarge a disk",
      console: "connect to a VM's serial console",
      logs: "print a VM's console output",
      release: "stop managing a VM, and keep its disks",
    },
  },
  {
    title: "Replicate, back up and recover",
    commands: {
      protect: "replicate a VM to another host; with --restart, fail over",
      recover: "bring back a VM whose host is dead, or whose migration broke off",
      backup: "back up the disks of a VM, also while it runs",
      restore: "bring a VM back to a backup or a recovery point",
      points: "list the recovery points of a VM",
      replicas: "list the copies on other hosts, and how far each is behind",
      try: "test a replica by booting a throw-away VM from it",
      export: "write a VM's disks to a file, to seed a far host offline",
      import: "read such a file as this host's replica",
      purge: "list or delete left-over copies on this host",
    },
  },
  {
    title: "Set up and maintain hosts",
    commands: {
      init: "set up this host and a new cluster",
      invite: "print a token with which another host joins the cluster",
      join: "join a cluster with such a token",
      hosts: "list the hosts of the cluster",
      doctor: "check this host, and name the remedy for each problem",
      setup: "install the systemd units, and what libvirt or Xen needs",
      up: "run the daemon in the foreground",
      down: "stop the daemon; the VMs keep running",
      drain: "move or shut down all VMs of a host, for maintenance",
      undrain: "start the VMs that `drain` shut down",
      leave: "announce that this host goes offline, and stop its daemon",
      repair: "repair a damaged data folder",
    },
  },
  {
    title: "Control access",
    commands: {
      allow: "let another host control this host's VMs",
      token: "manage HTTP tokens and browser sessions",
      revoke: "exclude a host from the cluster for good",
      "rotate-secret": "give the cluster a new secret",
      "operator-key": "let only an offline key admit and revoke hosts",
      audit: "list who changed what on this host",
    },
  },
  {
    title: "More",
    commands: {
      end: "end what another command began: replication, a drain, a token, …",
      history: "list the hosts that a VM was on, and its migrations",
      watch: "print changes in the cluster as they happen",
      members: "show the gossip membership",
      info: "show this host's daemon, addresses and hypervisors",
      verify: "make the test guest check its memory and disks",
      "nbd-serve": "serve a file or device over NBD",
      completion: "print a completion script for bash, zsh or fish",
      version: "print the versions of this command and of the daemon",
      help: "show the options of a command, with an example",
    },
  },
];

export const DESCRIPTION = "Live migration, replication and failover for VMs with local disks.";

const NAME_COLUMNS = 14;

export function overview(): string {
  const groups = GROUPS.map(({ title, commands }) => {
    const lines = Object.entries(commands).map(([name, text]) => `  ${name.padEnd(NAME_COLUMNS)}${text}`);
    return `${title}:\n${lines.join("\n")}`;
  });
  const words = 'In options and output, a "domain" is a VM and a "vbd" is one of its disks.';
  const more = "`sojourn COMMAND --help` shows the options of a command.";
  return `Usage: sojourn COMMAND [options]\n\n${DESCRIPTION}\n\n${groups.join("\n\n")}\n\n${words}\n${more}\n`;
}
