/** Runs the package's check before an update, with a script in the place of the installed program. */

import { spawnSync } from "node:child_process";
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { hostFiles } from "../../node/package/host-files.ts";
import { maintainerScripts, rpmScripts } from "../../node/package/maintainer-scripts.ts";

const WEB = { name: "web", host: "self", state: "running" };
const OTHERS = [
  { name: "off", host: "self", state: "shutoff" },
  { name: "far", host: "other", state: "running" },
];

/** Without `rows`, no daemon answers. `guest`: the program of a process on the host. */
type Host = { version?: string; rows?: object[]; guest?: string };

test.each<[string, Host, string]>([
  ["0.5.0 with a running VM", { version: "0.4.0", rows: [WEB, ...OTHERS] }, "these VMs run: web."],
  ["0.5.0 with a paused VM", { version: "0.4.0", rows: [{ ...WEB, state: "suspended" }] }, "run: web."],
  [
    "0.5.0 without its daemon, beside a QEMU",
    { version: "0.4.0", guest: "/bin/qemu-system-x86_64" },
    "Start its",
  ],
  ["0.5.0 without its daemon, and no guest", { version: "0.4.0", guest: "/bin/sh" }, ""],
  ["0.5.0 whose own VMs are off", { version: "0.4.0", rows: OTHERS, guest: "/bin/qemu-kvm" }, ""],
  ["0.6.0 with a running VM", { version: "0.6.0", rows: [WEB] }, ""],
  ["0.10.0 with a running VM", { version: "0.10.0", rows: [WEB] }, ""],
  ["nothing", { guest: "/bin/qemu-kvm" }, ""],
])("the package's answer if it would replace %s", (_, { version, rows, guest = "" }, refusal) => {
  const root = mkdtempSync(join(tmpdir(), "sojourn-preinst-"));
  onTestFinished(() => rmSync(root, { recursive: true }));
  const place = (path: string): string => {
    mkdirSync(dirname(join(root, path)), { recursive: true });
    return join(root, path);
  };
  const answers = rows && `info) echo '{"host":"self"}';; list) echo '${JSON.stringify(rows)}';;`;
  const program = `#!/bin/sh\ncase $1 in version) echo "sojourn ${version}; no daemon answers";; ${answers ?? ""} *) exit 3;; esac`;
  if (version !== undefined) writeFileSync(place("usr/bin/sojourn"), program, { mode: 0o755 });
  symlinkSync(process.execPath, place("usr/lib/sojourn/node_modules/node/bin/node"));
  writeFileSync(place("var/lib/sojourn/vbds/web/root.img"), "");
  writeFileSync(place("proc/7/cmdline"), `${guest}\0-name\0qemu-kvm\0`);
  for (const text of [maintainerScripts([]).preinst, rpmScripts(hostFiles()).pre]) {
    const script = text.replaceAll(/(?<![\w/])\/(?:usr|etc|var|proc)\//g, `${root}$&`);
    const { status, stderr } = spawnSync("sh", ["-c", script, "preinst", "upgrade"], { encoding: "utf8" });
    expect([status, stderr]).toEqual(refusal === "" ? [0, ""] : [1, expect.stringContaining(refusal)]);
  }
});
