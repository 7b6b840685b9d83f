/** Tests the pipe with a reader that opens it as libvirt does: once in 9.0, twice in 11. */

import { execFile } from "node:child_process";
import { existsSync, mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { expect, it, onTestFinished } from "vitest";
import { createPipe, removePipe, servePipe } from "../../../../node/hypervisors/libvirt/restore-pipe.ts";
import { until } from "../../../../testnet/harness/waiting.ts";

const XML = "<domain/>";
const HEAD_BYTES = 92 + XML.length + 1;

it.each([1, 2, 3])(
  "a libvirt that opens the file %i times finds the header each time, and then the stream",
  async (opens) => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-pipe-"));
    onTestFinished(() => rmSync(folder, { recursive: true }));
    const path = join(folder, "memory");
    await createPipe(path);
    const open = `exec 3<"$0"; dd bs=1 count=${HEAD_BYTES} status=none <&3; `;
    const read = promisify(execFile)("sh", ["-c", `${open.repeat(opens)} touch "$0.started"; cat <&3`, path]);
    const started = until("QEMU starts", () => existsSync(`${path}.started`) || undefined);
    const pipe = await servePipe(path, XML, started);
    pipe.write("stream", () => pipe.destroy());
    expect((await read).stdout).toMatch(new RegExp(`^(LibvirtQemudSave.{76}${XML}\0){${opens}}stream$`, "s"));
    await removePipe(path);
    expect(readdirSync(folder)).toEqual(["memory.started"]);
  },
);
