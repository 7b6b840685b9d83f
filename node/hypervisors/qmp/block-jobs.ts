/** Recognises block jobs among QEMU's jobs, and names them to users. */

import { toType } from "../../../protocol/command-text.ts";
import { NodeError } from "../../errors/errors.ts";
import type { JobInfo, QmpArguments, QmpCommandName, QmpReturn } from "./commands.ts";

/** The part of `QmpClient` that runs commands. */
export type Qmp = {
  execute<Name extends QmpCommandName>(command: Name, ...args: QmpArguments<Name>): Promise<QmpReturn<Name>>;
};

/** By QEMU's type of a job: the command of `virsh` that starts it. */
const COMMANDS: Readonly<Record<string, string>> = {
  mirror: "blockcopy",
  commit: "blockcommit",
  stream: "blockpull",
  backup: "backup-begin",
};

export function isBlockJob({ type }: JobInfo): boolean {
  return type in COMMANDS;
}

/** Returns the error VBD_BUSY for this job. */
export async function busyWith(qmp: Qmp, job: JobInfo): Promise<NodeError> {
  const { name = "VM" } = await qmp.execute("query-name");
  const disk = diskOf(job);
  const abort =
    job.type === "backup"
      ? toType`virsh domjobabort ${name}`
      : toType`virsh blockjob ${name} ${disk} --abort`;
  return new NodeError("VBD_BUSY", {
    vbd: `the disk ${disk} of ${name}`,
    holder: `a job of libvirt (${COMMANDS[job.type]})`,
    remedy: `try again when the job has ended; ${abort} cancels it`,
  });
}

export function diskOf({ id }: JobInfo): string {
  return /^\w+-(\w+)-libvirt-/.exec(id)?.[1] ?? "DISK";
}
