/**
 * Lists every command of the command line, with the file that defines it. Only the file of the command that was typed
 * is loaded, which halves the time that the command line needs to start.
 */

import type { Command } from "commander";

/** Runs a command line in this process. */
type Run = (words: readonly string[]) => Promise<void>;

type Definition = {
  /** The command's line in `sojourn --help`, which has 80 columns. `sojourn COMMAND --help` has the details. */
  line: string;
  aliases?: readonly string[];
  /** Only `sojourn help --all` lists the command: few need it, or its name suggests another one. */
  isRare?: true;
  /** The command needs the definitions of all others. */
  needsAll?: true;
  /** Returns the function that adds the command to the program. Several commands may share one. Absent for `help`. */
  load?(args: readonly string[]): Promise<(program: Command, run: Run) => void>;
};

type Group = { title: string; commands: Readonly<Record<string, Definition>> };

/** The commands, grouped by task. The most used come first. */
export const COMMAND_GROUPS: readonly Group[] = [
  {
    title: "See and move VMs",
    commands: {
      status: {
        line: "say whether all is well, and what needs attention",
        load: async () => (await import("./status.ts")).addStatus,
      },
      list: {
        line: "list the VMs of the cluster",
        aliases: ["ls", "ps"],
        load: async () => (await import("./list.ts")).addList,
      },
      show: {
        line: "show one VM: its disks, replicas and problems",
        aliases: ["inspect"],
        load: async () => (await import("./show.ts")).addShow,
      },
      plan: {
        line: "predict what a migration would send, and how long it takes",
        load: async () => (await import("./plan.ts")).addPlan,
      },
      migrate: {
        line: "live-migrate a VM with its disks to another host",
        load: async () => (await import("./migrate.ts")).addMigrate,
      },
      bandwidth: {
        line: "limit the bandwidth of a migration",
        load: async () => (await import("./bandwidth.ts")).addBandwidth,
      },
      cancel: { line: "cancel a migration", load: async () => (await import("./lifecycle.ts")).addLifecycle },
      ui: { line: "print a link to this host's web page", load: async () => (await import("./ui.ts")).addUi },
    },
  },
  {
    title: "Run VMs",
    commands: {
      create: {
        line: "create a VM, or register one of libvirt, Xen or QEMU",
        load: async () => (await import("./create.ts")).addCreate,
      },
      start: { line: "boot a VM", load: async () => (await import("./lifecycle.ts")).addLifecycle },
      stop: {
        line: "shut a VM down",
        aliases: ["shutdown"],
        load: async () => (await import("./lifecycle.ts")).addLifecycle,
      },
      reboot: {
        line: "shut a VM down and boot it again",
        aliases: ["restart"],
        load: async () => (await import("./lifecycle.ts")).addLifecycle,
      },
      destroy: {
        line: "power a VM off; with --purge, delete it",
        load: async () => (await import("./lifecycle.ts")).addLifecycle,
      },
      set: {
        line: "rename a VM, or change its memory, CPUs, disks or network",
        load: async () => (await import("./set.ts")).addSet,
      },
      resize: { line: "enlarge a disk", load: async () => (await import("./resize.ts")).addResize },
      console: {
        line: "connect to a VM's serial console",
        aliases: ["attach"],
        load: async () => (await import("./console.ts")).addConsole,
      },
      logs: { line: "print a VM's console output", load: async () => (await import("./logs.ts")).addLogs },
      release: {
        line: "stop managing a VM, and keep its disks",
        load: async () => (await import("./release.ts")).addRelease,
      },
    },
  },
  {
    title: "Replicate, back up and recover",
    commands: {
      protect: {
        line: "replicate a VM to another host; with --failover, fail over",
        load: async () => (await import("./protect.ts")).addProtect,
      },
      recover: {
        line: "bring back a VM whose host is dead, or whose migration broke off",
        load: async () => (await import("./recover.ts")).addRecover,
      },
      backup: {
        line: "back up the disks of a VM, also while it runs",
        load: async () => (await import("./backup.ts")).addBackup,
      },
      restore: {
        line: "bring a VM back to a backup or a recovery point",
        load: async () => (await import("./restore.ts")).addRestore,
      },
      points: {
        line: "list the recovery points of a VM",
        load: async () => (await import("./points.ts")).addPoints,
      },
      replicas: {
        line: "list the replicas on other hosts, and how far each is behind",
        load: async () => (await import("./replicas.ts")).addReplicas,
      },
      check: {
        line: "check the replicas of a VM against checksums, and mend them",
        load: async () => (await import("./check.ts")).addCheck,
      },
      try: {
        line: "test a replica with a test boot, without a network",
        load: async () => (await import("./try.ts")).addTry,
      },
      export: {
        line: "write a VM's disks to a file, to seed a far host offline",
        load: async () => (await import("./export.ts")).addExportAndImport,
      },
      import: {
        line: "read such a file as this host's replica",
        load: async () => (await import("./export.ts")).addExportAndImport,
      },
      purge: {
        line: "list or delete left-over disk files on this host",
        load: async () => (await import("./purge.ts")).addPurge,
      },
    },
  },
  {
    title: "Set up and maintain hosts",
    commands: {
      init: {
        line: "set up this host and a new cluster",
        load: async () => (await import("./init.ts")).addInit,
      },
      invite: {
        line: "print a token with which another host joins the cluster",
        load: async () => (await import("./invite.ts")).addInvite,
      },
      join: {
        line: "join a cluster with such a token",
        load: async () => (await import("./join.ts")).addJoin,
      },
      hosts: {
        line: "list the hosts of the cluster",
        aliases: ["nodes"],
        load: async () => (await import("./hosts.ts")).addHosts,
      },
      network: {
        line: "manage networks on which VMs keep their addresses on any host",
        load: async () => (await import("./network.ts")).addNetwork,
      },
      doctor: {
        line: "check this host, and name the remedy for each problem",
        load: async () => (await import("./doctor.ts")).addDoctor,
      },
      setup: {
        line: "install the systemd units, and what libvirt or Xen needs",
        load: async () => (await import("./setup.ts")).addSetup,
      },
      up: { line: "run the daemon in the foreground", load: up },
      down: {
        line: "stop the daemon; only VMs without failover keep running",
        load: async () => (await import("./down.ts")).addDown,
      },
      maintain: {
        line: "reboot or service all hosts in turn, while their VMs run on",
        load: async () => (await import("./maintain.ts")).addMaintain,
      },
      drain: {
        line: "move or shut down all VMs of a host, for maintenance",
        load: async () => (await import("./drain.ts")).addDrain,
      },
      undrain: {
        line: "end the maintenance; start or fetch the VMs of a drain",
        load: async () => (await import("./undrain.ts")).addUndrain,
      },
      label: {
        line: "label VMs and hosts, and say where a VM belongs",
        load: async () => (await import("./label.ts")).addLabel,
      },
      leave: {
        line: "announce that this host goes offline, and stop its daemon",
        load: async () => (await import("./leave.ts")).addLeave,
      },
      repair: {
        line: "repair a damaged data folder",
        load: async () => (await import("./repair.ts")).addRepair,
      },
    },
  },
  {
    title: "Control access",
    commands: {
      allow: {
        line: "let another host control this host's VMs",
        load: async () => (await import("./allow.ts")).addAllow,
      },
      token: {
        line: "manage HTTP tokens and browser sessions",
        load: async () => (await import("./token.ts")).addToken,
      },
      revoke: {
        line: "exclude a host from the cluster for good",
        load: async () => (await import("./revoke.ts")).addRevoke,
      },
      "rotate-secret": {
        line: "give the cluster a new secret",
        load: async () => (await import("./rotate-secret.ts")).addRotateSecret,
      },
      "operator-key": {
        line: "let only an offline key admit and revoke hosts",
        load: async () => (await import("./operator-key.ts")).addOperatorKey,
      },
      audit: {
        line: "list who changed what on this host",
        load: async () => (await import("./audit.ts")).addAudit,
      },
    },
  },
  {
    title: "More",
    commands: {
      end: {
        line: "end what another command began: replication, a drain, a token, …",
        load: async () => (await import("./end.ts")).addEnd,
      },
      history: {
        line: "list the hosts that a VM was on, and its migrations",
        load: async () => (await import("./history.ts")).addHistory,
      },
      watch: {
        line: "print changes in the cluster as they happen",
        load: async () => (await import("./watch.ts")).addWatch,
      },
      members: {
        line: "show the gossip membership",
        isRare: true,
        load: async () => (await import("./members.ts")).addMembers,
      },
      info: {
        line: "show this host's daemon, addresses and hypervisors",
        load: async () => (await import("./info.ts")).addInfo,
      },
      verify: {
        line: "make the test guest check its memory and disks",
        isRare: true,
        load: async () => (await import("./verify.ts")).addVerify,
      },
      "nbd-serve": {
        line: "serve a file or device over NBD",
        isRare: true,
        load: async () => (await import("./nbd-serve.ts")).addNbdServe,
      },
      completion: {
        line: "print a completion script for bash, zsh or fish",
        needsAll: true,
        load: async () => (await import("./completion.ts")).addCompletion,
      },
      version: {
        line: "print the versions of this command and of the daemon",
        load: async () => (await import("./info.ts")).addInfo,
      },
      help: { line: "show the options of a command, with an example" },
    },
  },
];

/**
 * Loads `up`, whose options include all settings of the configuration. These take long to load, so they are left out
 * if only the help of all commands is wanted.
 */
async function up(args: readonly string[]): Promise<(program: Command) => void> {
  const { addUp, loadConfigFlags } = await import("./up.ts");
  const flags = args.includes("up") ? await loadConfigFlags() : [];
  return (program) => addUp(program, flags);
}

/**
 * Adds the command whose name `args` begins with. If there is no such command, adds all of them, so that the program
 * can print the help or suggest a similar name.
 */
export async function addCommands(program: Command, args: readonly string[], run: Run): Promise<void> {
  const [name = ""] = args;
  if (name === "--version") return;
  const all = COMMAND_GROUPS.flatMap(({ commands }) => Object.entries(commands));
  const named = all.filter(
    ([each, { aliases = [], load, needsAll }]) => [each, ...aliases].includes(name) && load && !needsAll,
  );
  const loaded = await Promise.all((named.length > 0 ? named : all).map(([, { load }]) => load?.(args)));
  for (const add of new Set(loaded)) add?.(program, run);
}
