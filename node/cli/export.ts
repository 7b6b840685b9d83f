/**
 * `sojourn export` and `sojourn import`: offline seeding, in which a VM's first replica travels in a file. This process
 * reads and writes that file.
 */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import { FileReader } from "../archive/export/file-reader.ts";
import { FileWriter } from "../archive/export/file-writer.ts";
import { lastingPath, newPath } from "../config/typed-paths.ts";
import type { Api, Imported } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { type ExportTarget, type ImportSource, offerFile } from "../formats/export/file-link.ts";
import { formatSize } from "../system/sizes.ts";
import { sizeWithUnit } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";
import { askHidden, readStandardInput } from "./secret-input.ts";

type ExportOptions = ApiOptions & { encrypt?: boolean; quiesce?: boolean; partSize?: number };
type ImportOptions = ApiOptions & { check?: boolean; salvage?: boolean; encrypted?: boolean };

const NOT_ENCRYPTED =
  "the file is not encrypted, so its origin cannot be verified; --encrypted refuses such a file";

export function addExportAndImport(program: Command): void {
  addApiCommand(program, "export", {
    summary: "write a VM's disks to a file, to seed a far host offline",
    example: "sojourn export web /mnt/usb/web.sojourn",
  })
    .argument("<vm>", "name or id; it may run, and goes on running")
    .argument("<file>", "a new file; the file of an interrupted export is continued")
    .option("--encrypt", "encrypt it; the passphrase is asked for, or read from standard input")
    .option(
      "--quiesce",
      "fail if the guest's file systems cannot be frozen (default: freeze them if its agent answers)",
    )
    .option(
      "--part-size <size>",
      "go on in FILE.part2 and so on after this size (default: when the file system takes no larger file)",
      sizeWithUnit("GiB"),
    )
    .action(exportDomain);
  addApiCommand(program, "import", {
    summary: "read a file of `export` as this host's replica of the VM",
    example: "sojourn import /mnt/usb/web.sojourn",
  })
    .argument("<file>", "the file, or its first part; a passphrase is asked for, or read from standard input")
    .option("--encrypted", "refuse a file that is not encrypted: anybody could have put that in its place")
    .option("--check", "only read and check every block; needs no daemon")
    .option("--salvage", "take what can be read of a damaged or cut file; the rest comes over the network")
    .action(importFile);
}

async function exportDomain(domain: string, given: string, options: ExportOptions): Promise<void> {
  const path = await newPath(fileOf(given));
  const line = new ProgressLine(`export of ${domain}`);
  await withClient(options, async (client) => {
    const file = await FileWriter.open(path, {
      isEncrypted: options.encrypt === true,
      passphrase,
      partBytesMax: options.partSize,
      onProgress: (fileBytes, leftBytes) =>
        line.show(() =>
          leftBytes === undefined
            ? `${formatSize(fileBytes)} of the earlier attempt compared`
            : `${formatSize(fileBytes)} written, ${formatSize(Math.max(0, leftBytes))} to read`,
        ),
    });
    try {
      const params = { domain, file: path, ...(options.quiesce && { quiesce: true }) };
      const done = await callWithFile(client, "export", params, file);
      const { paths: files, sizeBytes: fileBytes, keptBytes, isEncrypted } = file;
      line.end();
      printResult(options, { ...done, files, fileBytes, keptBytes, isEncrypted }, () =>
        linesOf([
          `${done.name}, as it was at ${done.at}, is in ${files.join(", ")}: ${formatSize(fileBytes)}, ${isEncrypted ? "" : "not "}encrypted`,
          keptBytes > 0 && `${formatSize(keptBytes)} of that were there from an earlier attempt`,
          done.isFrozen && "its file systems were frozen",
          done.notFrozen !== undefined && `its file systems were not frozen: ${done.notFrozen}`,
          done.warning !== undefined && `warning: ${done.warning}`,
          `unmount the disk before you pull it; on the other host: ${toType`sojourn import ${[given, ...(isEncrypted ? ["--encrypted"] : [])]}`}`,
        ]),
      );
    } finally {
      line.end();
      await file.close();
    }
  });
}

async function importFile(given: string, options: ImportOptions): Promise<void> {
  if (options.check && options.salvage)
    throw new UsageError("--check changes nothing, so it takes no --salvage");
  const path = await lastingPath(fileOf(given));
  const line = new ProgressLine(given);
  const file = await FileReader.open(path, {
    passphrase: () => passphrase(false),
    isSalvage: options.salvage === true,
    mustBeEncrypted: options.encrypted === true,
    onProgress: (read, all) => line.show(() => `${formatSize(read)} of ${formatSize(all)}`),
  });
  try {
    if (options.check) {
      await file.check();
      const { contents, ending } = await file.describe();
      const { domain, generation, sourceName } = contents;
      const at = new Date(ending!.atMs).toISOString();
      const facts = { domain: domain.id, name: domain.name, generation, sourceName, at };
      line.end();
      return printResult(options, { ...facts, files: file.file.paths, isEncrypted: file.isEncrypted }, () =>
        linesOf([
          `${given} is complete and intact: ${domain.name} of ${sourceName}, as it was at ${at}`,
          !file.isEncrypted && NOT_ENCRYPTED,
        ]),
      );
    }
    const done = await withClient(options, (client) => callWithFile(client, "import", { file: path }, file));
    line.end();
    const { isEncrypted } = file;
    // The VM may have moved, or have a new name. The import is done, so a failure here must not hide its result.
    const rows = options.json
      ? []
      : await withClient(options, (client) => client.call("list", {})).catch(() => []);
    const { name = done.name, hostName: ownerName = done.sourceName } =
      rows.find(({ id }) => id === done.domain) ?? {};
    printResult(
      options,
      { ...done, isEncrypted },
      () => linesOf([!isEncrypted && NOT_ENCRYPTED]) + formatImported({ ...done, name }, ownerName),
    );
  } finally {
    line.end();
    await file.close();
  }
}

function formatImported({ name, at, hostName, isWhole, writtenBytes }: Imported, ownerName: string): string {
  const protect = toType`sojourn protect ${name} --on ${hostName}`;
  return linesOf([
    isWhole
      ? `${hostName} has a replica of ${name}, as it was at ${at}; ${formatSize(writtenBytes)} were written`
      : `${hostName} has what could be read of ${name} (${formatSize(writtenBytes)} were written); that cannot be started yet`,
    `on ${ownerName}, ${protect} or ${toType`sojourn migrate ${name} ${hostName}`} now sends only what differs`,
  ]);
}

async function callWithFile<Method extends "export" | "import">(
  client: ControlClient,
  method: Method,
  params: Api[Method]["params"],
  file: ExportTarget | ImportSource,
): Promise<Api[Method]["result"]> {
  let withdraw = (): void => undefined;
  const onEvent = (event: unknown): void => {
    withdraw = offerFile((event as { socket: string }).socket, file);
  };
  try {
    return await tellingWhatGoesOn(
      () => `the ${method} was interrupted; the same command continues it`,
      () => client.call(method, params, { onEvent }),
    );
  } finally {
    withdraw();
  }
}

function fileOf(given: string): string {
  if (given === "-" || given === "")
    throw new UsageError("name a regular file: a transfer through a pipe could not be resumed");
  return given;
}

async function passphrase(isNew: boolean): Promise<string> {
  const lineOf = (text: string): string => text.replace(/\r?\n$/, "");
  const { isTTY } = process.stdin;
  const text = lineOf(
    isTTY
      ? await askHidden("the file's passphrase (it is not shown): ")
      : await readStandardInput("the file's passphrase"),
  );
  if (text === "") throw new UsageError("the passphrase is empty");
  if (/[\r\n]/.test(text)) throw new UsageError("the passphrase must be one line");
  if (isNew && isTTY && lineOf(await askHidden("the same again: ")) !== text)
    throw new UsageError("the two passphrases differ; nothing was written");
  return text;
}

function linesOf(lines: readonly (string | false)[]): string {
  return lines.map((line) => (line === false ? "" : `${printable(line)}\n`)).join("");
}
