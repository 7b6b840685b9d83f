/**
 * The folder process: opens one backup folder for the daemon, and ends with that backup or restore. A folder on a disk
 * that hangs therefore holds up neither the control process nor a guest.
 */

import { closeInheritedDescriptors } from "../../storage/files/inherited-descriptors.ts";
import { hostPaths } from "../config/host-paths.ts";
import { lastingPath } from "../config/typed-paths.ts";
import type { Calls } from "../contract/backup-steps.ts";
import { offerFile } from "../formats/export/file-link.ts";
import {
  type BackupCall,
  type FolderParentSide,
  type FolderSide,
  outcomeOf,
  resultOf,
} from "../ipc/folder-side.ts";
import { closingWith } from "../system/closing.ts";
import { parentPort, Rpc } from "../system/rpc.ts";
import { backUpToFolder } from "./backup/folder-run.ts";
import { type FolderSource, openFolder } from "./backup/folder-source.ts";

const PROGRESS_EVERY_MS = 500;

const dataDir = process.argv[2]!;
const opened = new AsyncDisposableStack();
const later = closingWith(opened);
const withoutDatabase = closeInheritedDescriptors(hostPaths(dataDir).metadata);
let source: FolderSource | undefined;

const side: FolderSide = {
  backUp: (request) =>
    outcomeOf(async () => {
      await withoutDatabase;
      const warnings: string[] = [];
      let toldAtMs = performance.now();
      const backup = await backUpToFolder(daemon, request, {
        warn: (more) => warnings.push(...more),
        onEvent: (progress) => {
          if (performance.now() - toldAtMs < PROGRESS_EVERY_MS) return;
          toldAtMs = performance.now();
          rpc.notify("progress", progress);
        },
      });
      return warnings.length === 0 ? backup : { ...backup, notes: [...warnings, ...(backup.notes ?? [])] };
    }),
  open: (folder, options) =>
    outcomeOf(async () => {
      await withoutDatabase;
      source = await openFolder(await lastingPath(folder), later, { ...options, dataDir });
    }),
  offer: async (socketPath) => void later({ close: offerFile(socketPath, source!) }),
  refuseDamaged: () => outcomeOf(async () => source?.refuseDamaged()),
};

const rpc = new Rpc(parentPort(), side);
const parent = rpc.remote<FolderParentSide>();
const daemon: Calls = {
  call: async (method, params, { onEvent } = {}) => {
    if (onEvent !== undefined) rpc.onNotice("event", onEvent);
    return resultOf(await parent.call(method as BackupCall, params)) as never;
  },
};

// A backup that is cut off here leaves the folder as Ctrl-C does. The next one finishes or undoes it.
process.once("disconnect", () => void opened.disposeAsync().finally(() => process.exit()));
