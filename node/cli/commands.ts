/**
 * Lists every command of the command line, with the file that defines it. Only the file of the command that was typed
 * is loaded, which halves the time that the command line needs to start.
 */

import type { Command } from "commander";

/** Runs a command line in this process. */
type Run = (words: readonly string[]) => Promise<void>;

type Definition = {
  /**
   * The command's name and its aliases. Empty for a command that needs the definitions of all others: it is loaded
   * only together with them.
   */
  names: readonly string[];
  /** Returns the function that adds the command to the program. */
  load(args: readonly string[]): Promise<(program: Command, run: Run) => void>;
};

/** The commands, in the order of the reference. Each also has a line in `overview.ts`. */
const COMMANDS: readonly Definition[] = [
  { names: ["init"], load: async () => (await import("./init.ts")).addInit },
  { names: ["up"], load: up },
  { names: ["down"], load: async () => (await import("./down.ts")).addDown },
  { names: ["invite"], load: async () => (await import("./invite.ts")).addInvite },
  { names: ["join"], load: async () => (await import("./join.ts")).addJoin },
  { names: ["revoke"], load: async () => (await import("./revoke.ts")).addRevoke },
  { names: ["operator-key"], load: async () => (await import("./operator-key.ts")).addOperatorKey },
  { names: ["rotate-secret"], load: async () => (await import("./rotate-secret.ts")).addRotateSecret },
  { names: ["allow"], load: async () => (await import("./allow.ts")).addAllow },
  { names: ["create"], load: async () => (await import("./create.ts")).addCreate },
  {
    names: ["start", "stop", "shutdown", "destroy", "reboot", "restart", "cancel"],
    load: async () => (await import("./lifecycle.ts")).addLifecycle,
  },
  { names: ["resize"], load: async () => (await import("./resize.ts")).addResize },
  { names: ["set"], load: async () => (await import("./set.ts")).addSet },
  { names: ["status"], load: async () => (await import("./status.ts")).addStatus },
  { names: ["list", "ls", "ps"], load: async () => (await import("./list.ts")).addList },
  { names: ["show", "inspect"], load: async () => (await import("./show.ts")).addShow },
  { names: ["console", "attach"], load: async () => (await import("./console.ts")).addConsole },
  { names: ["logs"], load: async () => (await import("./logs.ts")).addLogs },
  { names: ["plan"], load: async () => (await import("./plan.ts")).addPlan },
  { names: ["migrate"], load: async () => (await import("./migrate.ts")).addMigrate },
  { names: ["bandwidth"], load: async () => (await import("./bandwidth.ts")).addBandwidth },
  { names: ["protect"], load: async () => (await import("./protect.ts")).addProtect },
  { names: ["points"], load: async () => (await import("./points.ts")).addPoints },
  { names: ["export", "import"], load: async () => (await import("./export.ts")).addExportAndImport },
  { names: ["try"], load: async () => (await import("./try.ts")).addTry },
  { names: ["backup"], load: async () => (await import("./backup.ts")).addBackup },
  { names: ["restore"], load: async () => (await import("./restore.ts")).addRestore },
  { names: ["recover"], load: async () => (await import("./recover.ts")).addRecover },
  { names: ["replicas"], load: async () => (await import("./replicas.ts")).addReplicas },
  { names: ["purge"], load: async () => (await import("./purge.ts")).addPurge },
  { names: ["release"], load: async () => (await import("./release.ts")).addRelease },
  { names: ["history"], load: async () => (await import("./history.ts")).addHistory },
  { names: ["verify"], load: async () => (await import("./verify.ts")).addVerify },
  { names: ["audit"], load: async () => (await import("./audit.ts")).addAudit },
  { names: ["hosts", "nodes"], load: async () => (await import("./hosts.ts")).addHosts },
  { names: ["members"], load: async () => (await import("./members.ts")).addMembers },
  { names: ["info", "version"], load: async () => (await import("./info.ts")).addInfo },
  { names: ["watch"], load: async () => (await import("./watch.ts")).addWatch },
  { names: ["leave"], load: async () => (await import("./leave.ts")).addLeave },
  { names: ["ui"], load: async () => (await import("./ui.ts")).addUi },
  { names: ["token"], load: async () => (await import("./token.ts")).addToken },
  { names: ["doctor"], load: async () => (await import("./doctor.ts")).addDoctor },
  { names: ["setup"], load: async () => (await import("./setup.ts")).addSetup },
  { names: ["drain"], load: async () => (await import("./drain.ts")).addDrain },
  { names: ["undrain"], load: async () => (await import("./undrain.ts")).addUndrain },
  { names: ["end"], load: async () => (await import("./end.ts")).addEnd },
  { names: ["repair"], load: async () => (await import("./repair.ts")).addRepair },
  { names: ["nbd-serve"], load: async () => (await import("./nbd-serve.ts")).addNbdServe },
  { names: [], load: async () => (await import("./completion.ts")).addCompletion },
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
  const named = COMMANDS.filter(({ names }) => names.includes(name));
  const definitions = named.length > 0 ? named : COMMANDS;
  for (const add of await Promise.all(definitions.map(({ load }) => load(args)))) add(program, run);
}
