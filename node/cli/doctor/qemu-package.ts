/** Says how to install a QEMU that is new enough. Some Debian releases ship one that is too old for use without KVM. */

import { readFile } from "node:fs/promises";
import { toType } from "../../../protocol/command-text.ts";
import { isOlder, QEMU_EMULATING_MIN, QEMU_MIN, textOf } from "../../hypervisors/qemu/version.ts";
import type { Run } from "./finding.ts";

const PACKAGE = "qemu-system-x86";
const OTHERWISE = "name another with qemu.executable in config.json";
/** Releases of Debian whose own QEMU is too old without KVM, and whose backports have a newer one. */
const WITH_BACKPORTS = ["bookworm"];

export async function howToInstallQemu(
  run: Run,
  osReleasePath: string,
  { isEmulating }: { isEmulating: boolean },
): Promise<string> {
  const release = await readFile(osReleasePath, "utf8").catch(() => "");
  const policy = (await run("apt-cache", ["policy", PACKAGE])) ?? "";
  const least = isEmulating ? QEMU_EMULATING_MIN : QEMU_MIN;
  const needed = `QEMU ${textOf(least)} or newer${isEmulating ? " without KVM" : ""}`;
  const [, major, minor] = /Candidate: (?:\d+:)?(\d+)\.(\d+)/.exec(policy) ?? [];
  const own = major === undefined ? undefined : { major: Number(major), minor: Number(minor) };
  const [, codename = ""] = /^VERSION_CODENAME=(\w+)/m.exec(release) ?? [];
  if (isEmulating && /^ID=debian$/m.test(release) && WITH_BACKPORTS.includes(codename)) {
    const suite = `${codename}-backports`;
    const source = `deb http://deb.debian.org/debian ${suite} main`;
    const add = toType`echo ${source} > /etc/apt/sources.list.d/backports.list`;
    const steps = policy.includes(suite) ? [] : [add, "`apt-get update`"];
    return `${needed}: ${[...steps, toType`apt-get install -t ${suite} ${PACKAGE}`].join(", ")}; or ${OTHERWISE}`;
  }
  if (own !== undefined && isOlder(own, least))
    return `${needed}, and this release's own is ${textOf(own)}; ${OTHERWISE}`;
  return `${needed}: ${toType`apt-get install ${PACKAGE}`}; or ${OTHERWISE}`;
}
