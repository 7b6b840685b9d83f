/** Starts a control server in a new folder, with the handlers that a test gives it. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { ControlServer } from "../../../node/api/server.ts";
import type { ApiHandlers, ApiMethod } from "../../../node/contract/api.ts";
import { AuditLog } from "../../../node/control/audit/audit-log.ts";

export type LogLine = { level: string; message: string; fields?: Record<string, unknown> };

export type TestDaemon = AsyncDisposable & {
  folder: string;
  socketPath: string;
  server: ControlServer;
  logged: readonly LogLine[];
  audit: AuditLog;
};

/** All methods of the control API. If a test gives no handler for one, calling it returns an error that says so. */
const METHODS: { [M in ApiMethod]: true } = {
  info: true,
  "after-backup": true,
  "allow-folder": true,
  "allowed-folders": true,
  backups: true,
  "backups-here": true,
  "last-backups": true,
  "run-backup": true,
  "schedule-all-backups": true,
  "schedule-backup": true,
  hosts: true,
  inventory: true,
  "best-replicas": true,
  "divert-replicas": true,
  "held-copies": true,
  "ask-for-copy": true,
  members: true,
  "host-map": true,
  networks: true,
  "create-network": true,
  "attach-network": true,
  "detach-network": true,
  "remove-network": true,
  "reserve-address": true,
  "release-address": true,
  "network-reach": true,
  watch: true,
  leave: true,
  invite: true,
  invitations: true,
  withdraw: true,
  join: true,
  admitted: true,
  revoke: true,
  operator: true,
  operate: true,
  maintain: true,
  "maintain-plan": true,
  "maintain-outlook": true,
  "maintain-order": true,
  "maintenance-runs": true,
  "end-maintain": true,
  export: true,
  import: true,
  "rotate-secret": true,
  allow: true,
  allowed: true,
  disallow: true,
  "taken-commands": true,
  create: true,
  start: true,
  stop: true,
  destroy: true,
  resize: true,
  set: true,
  purge: true,
  release: true,
  "left-over": true,
  "remove-left-over": true,
  list: true,
  show: true,
  plan: true,
  differences: true,
  migrate: true,
  cancel: true,
  drained: true,
  maintenance: true,
  "drain-plan": true,
  "choose-host": true,
  "away-from-home": true,
  "vms-in-use": true,
  label: true,
  "label-host": true,
  bandwidth: true,
  recover: true,
  replicas: true,
  protect: true,
  unprotect: true,
  guard: true,
  unguard: true,
  points: true,
  backup: true,
  "backup-to": true,
  locate: true,
  logs: true,
  console: true,
  "read-stream": true,
  "write-stream": true,
  check: true,
  checks: true,
  "resolve-conflicts": true,
  "replication-state": true,
  "backup-news": true,
  "note-backup": true,
  "backup-records": true,
  restore: true,
  "confirm-restore": true,
  "end-backup": true,
  try: true,
  "end-try": true,
  "try-every": true,
  tried: true,
  history: true,
  custody: true,
  verify: true,
  audit: true,
  map: true,
  "arm-fault": true,
  "send-points": true,
  "stop-daemon": true,
  "host-stopping": true,
  status: true,
  health: true,
  "put-away": true,
  acknowledge: true,
  acknowledged: true,
  failovers: true,
  restarts: true,
  "weak-ways": true,
  events: true,
  changes: true,
  notices: true,
  "notify-test": true,
  migrations: true,
  rates: true,
  metrics: true,
  "page-link": true,
  "token-create": true,
  "token-list": true,
  "token-remove": true,
  "session-list": true,
  "session-end": true,
};

export function handlersOf(given: Partial<ApiHandlers>): ApiHandlers {
  const others = Object.keys(METHODS).map((method) => [
    method,
    () => Promise.reject(new Error(`the test has no handler for ${method}`)),
  ]);
  return { ...(Object.fromEntries(others) as ApiHandlers), ...given };
}

export async function startTestDaemon(handlers: Partial<ApiHandlers>): Promise<TestDaemon> {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-control-"));
  const socketPath = join(folder, "run", "api.sock");
  const logged: LogLine[] = [];
  const write =
    (level: string) =>
    (message: string, fields: Record<string, unknown> = {}) =>
      void logged.push({ level, message, fields });
  const log = { debug: write("debug"), info: write("info"), warn: write("warn"), error: write("error") };
  const audit = new AuditLog({ folder: join(folder, "audit"), log });
  await audit.open();
  const server = new ControlServer({ handlers: handlersOf(handlers), log, audit }, { socketPath });
  await server.start();
  return {
    folder,
    socketPath,
    server,
    logged,
    audit,
    async [Symbol.asyncDispose]() {
      await server.stop();
      await audit.close();
      await rm(folder, { recursive: true, force: true });
    },
  };
}
