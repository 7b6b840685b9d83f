/** Opens a link in the browser, without showing it to other users of this machine. */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { homeFolder } from "../system/own-user.ts";

/** The redirect file is deleted after this time, which is enough for a browser to start and read it. */
const READ_SECONDS = 30;

/**
 * Opens a secret link. All users can see a browser's arguments in the process list. So the browser gets a file that only
 * its owner can read, and that redirects to the link. The file is removed half a minute later.
 */
export function openSecretLink(url: string): void {
  const file = writeRedirect(url);
  const program = process.platform === "darwin" ? "open" : "xdg-open";
  const browser = spawn(program, [file], { stdio: "ignore", detached: true });
  browser.on("error", ({ message }) => {
    rmSync(file, { force: true });
    process.stderr.write(`sojourn: no browser was opened (${message})\n`);
  });
  browser.unref();
  const remove = ["-c", `sleep ${READ_SECONDS}; rm -f "$0"`, file];
  spawn("sh", remove, { stdio: "ignore", detached: true }).unref();
}

function writeRedirect(url: string): string {
  const safe = url.replace(/["&<>]/g, (character) => `&#${character.charCodeAt(0)};`);
  const head = `<meta charset="utf-8">\n<meta http-equiv="refresh" content="0;url=${safe}">`;
  const text = `<!doctype html>\n${head}\n<title>Sojourn</title>\n`;
  const write = (folder: string): string => {
    const file = join(folder, `sojourn-${randomUUID()}.html`);
    writeFileSync(file, text, { flag: "wx", mode: 0o600 });
    return file;
  };
  try {
    // Browsers in a sandbox, such as Ubuntu's, can read the home folder, but neither /tmp nor hidden files.
    return write(homeFolder());
  } catch {
    return write(tmpdir());
  }
}
