/** `sojourn nbd-serve`: serves one file or device over NBD, without a daemon. */

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { existsSync } from "node:fs";
import type { Command } from "commander";
import { lastingPath, typedPath } from "../config/typed-paths.ts";
import { formatSize } from "../system/sizes.ts";
import { integer } from "./arguments.ts";
import { addCommand } from "./command.ts";
import { printable, printWarning, UsageError } from "./output.ts";

type NbdServeOptions = { unix?: string; port?: number; secretName?: boolean; readOnly?: boolean };

export function addNbdServe(program: Command): void {
  addCommand(program, "nbd-serve", {
    summary: "serve a file or device over NBD, until Ctrl-C",
    example: "sojourn nbd-serve disk.img --unix /tmp/disk.sock",
  })
    .argument("<file>", "a raw image or a block device")
    .option("--unix <path>", "listen on this unix socket")
    .option(
      "--port <n>",
      "listen on this TCP port of 127.0.0.1; 0 lets the system choose",
      integer({ min: 0, max: 65_535 }),
    )
    .option("--secret-name", "let in only clients that know the export's name, which the printed address has")
    .option("--read-only", "refuse writes")
    .action(serve);
}

async function serve(file: string, options: NbdServeOptions): Promise<void> {
  const { unix, port, secretName: isSecret = false, readOnly = false } = options;
  if ((unix === undefined) === (port === undefined)) {
    throw new UsageError("nbd-serve needs one place to listen: --unix PATH or --port N");
  }
  const path = await lastingPath(file);
  if (!existsSync(path)) throw new UsageError(`there is no file ${file}`);
  const { serveFile } = await import("../../storage/nbd/serve-file.ts");
  const asked = unix === undefined ? { host: "127.0.0.1", port: port ?? 0 } : { unixPath: typedPath(unix) };
  const stopAsked = Promise.race([once(process, "SIGINT"), once(process, "SIGTERM")]);
  const exportName = isSecret ? randomBytes(16).toString("hex") : "";
  const served = { path, address: asked, readOnly, exportName, isSecret };
  const { address, sizeBytes, stop } = await serveFile(served).catch(explainRefusal);
  const uri =
    "unixPath" in address
      ? `nbd+unix:///${exportName}?socket=${address.unixPath}`
      : `nbd://${address.host}:${address.port}${isSecret ? `/${exportName}` : ""}`;
  if (port !== undefined && !isSecret) warnOfPort(file, { readOnly });
  process.stdout.write(`serving ${printable(file)} (${formatSize(sizeBytes)}) at ${uri}\n`);
  await stopAsked;
  await stop();
}

function warnOfPort(file: string, { readOnly }: { readOnly: boolean }): void {
  printWarning({
    found: "a port of 127.0.0.1 is open to every user and program of this host",
    costs: `any of them can read ${readOnly ? "" : "and change "}${file} until this command ends`,
    remedy:
      "--unix PATH admits only your user; --secret-name admits only clients that know the printed address",
  });
}

function explainRefusal(
  error: NodeJS.ErrnoException & { detail?: { path?: string; holder?: string } },
): never {
  if (error.syscall === "listen")
    throw new UsageError(
      `cannot ${error.message.replace(/^listen \w+:/, "listen there:")}; choose another --unix or --port`,
    );
  if (error.code !== "STORAGE_BUSY") throw error;
  const { path, holder } = error.detail!;
  throw new UsageError(
    `${path} is in use by ${holder}: stop its VM first, or serve it with --read-only, which may show inconsistent data`,
  );
}
