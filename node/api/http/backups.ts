/** The routes for scheduled backups. None of them allows a folder: only a host's administrator does that. */

import { z } from "zod";
import { BACKUP_EVERY_MS } from "../../../protocol/backup-schedule.ts";
import { METHODS } from "../../contract/methods.ts";
import { BackupScheduled } from "../../contract/schemas/backup-schedules.ts";
import { type Route, route } from "./route.ts";

const Schedule = z.strictObject({
  everySeconds: z
    .int()
    .min(BACKUP_EVERY_MS.min / 1000)
    .max(BACKUP_EVERY_MS.max / 1000)
    .exactOptional(),
  ...METHODS["schedule-backup"].params.pick({
    folder: true,
    at: true,
    keep: true,
    without: true,
    quiesce: true,
  }).shape,
});

export function backupRoutes(): Route[] {
  return [
    route({
      verb: "put",
      path: "/domains/{domain}/backup-schedule",
      role: "operate",
      summary: "Back a VM up by schedule into a folder that its host allows, or change the given options",
      body: Schedule,
      answers: { 200: BackupScheduled },
      run: async ({ path: { domain = "" }, body: { everySeconds, ...rest }, call }) => {
        const every = everySeconds !== undefined && { everyMs: everySeconds * 1000 };
        return { status: 200, body: await call("schedule-backup", { domain, ...every, ...rest }) };
      },
    }),
    route({
      verb: "delete",
      path: "/domains/{domain}/backup-schedule",
      role: "operate",
      summary: "End the schedule; no backup is deleted",
      answers: { 200: BackupScheduled },
      run: async ({ path: { domain = "" }, call }) => ({
        status: 200,
        body: await call("schedule-backup", { domain, off: true }),
      }),
    }),
    route({
      verb: "post",
      path: "/domains/{domain}/backups",
      role: "operate",
      summary: "Begin a run of the VM's schedule now",
      body: z.strictObject({}),
      answers: { 202: BackupScheduled },
      run: async ({ path: { domain = "" }, call }) => ({
        status: 202,
        body: await call("run-backup", { domain }),
      }),
    }),
  ];
}
