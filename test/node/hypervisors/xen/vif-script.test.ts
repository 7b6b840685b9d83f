import { spawnSync } from "node:child_process";
import { chmodSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { installVifScript, vifScriptEntry } from "../../../../node/hypervisors/xen/vif-script.ts";

const BACKEND = "/local/domain/0/backend/vif/7/0";

let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-vif-"));
  // Write down what the script does, in place of Xen's and the system's programs.
  for (const name of ["ip", "xenstore-write"])
    put(`bin/${name}`, `#!/bin/sh\necho ${name} "$@" >>${folder}/done\n`);
  put("vif-bridge", `#!/bin/sh\necho vif-bridge "$@" >>${folder}/done\n`);
  put("net/lan/mtu", "1400\n");
  put("vif-sojourn", vifScriptEntry().text.replaceAll("/sys/class/net", join(folder, "net")));
});
afterEach(() => rmSync(folder, { recursive: true }));

function put(path: string, text: string): void {
  mkdirSync(dirname(join(folder, path)), { recursive: true });
  writeFileSync(join(folder, path), text);
  chmodSync(join(folder, path), 0o755);
}

/** Runs the script as libxl does. `card`: what xenstore has of the card. Returns the commands that it has run. */
function run(words: readonly string[], card: Readonly<Record<string, string>>): string[] {
  const lines = Object.entries(card).map(([name, value]) => `${BACKEND}/${name} = "${value}"`);
  put("bin/xenstore-ls", `#!/bin/sh\ncat <<'END'\n${lines.join("\n")}\nEND\n`);
  const env = { PATH: `${folder}/bin:${process.env.PATH}`, XENBUS_PATH: BACKEND, vif: "vif7.0" };
  expect(spawnSync("bash", [join(folder, "vif-sojourn"), ...words], { env }).status).toBe(0);
  return readFileSync(join(folder, "done"), "utf8").trim().split("\n");
}

describe("when xl connects a network card of an arrived domain", () => {
  test("the card is on its bridge, with the bridge's MTU, after two commands", () => {
    expect(run(["online", "type_if=vif"], { mac: "00:16:3e:0a:0b:0c", bridge: "lan" })).toEqual([
      "ip link set dev vif7.0 address fe:ff:ff:ff:ff:ff mtu 1400 master lan up",
      `xenstore-write /local/domain/7/device/vif/0/mtu 1400 ${BACKEND}/hotplug-status connected`,
    ]);
  });

  test.each([
    ["has a name of its own", ["online", "type_if=vif"], { bridge: "lan", vifname: "web0" }],
    ["has an MTU of its own", ["online", "type_if=vif"], { bridge: "lan", mtu: "9000" }],
    ["has a bridge that is not there", ["online", "type_if=vif"], { bridge: "wan" }],
    ["is the one of a device model", ["add", "type_if=tap"], { bridge: "lan" }],
    ["goes", ["offline", "type_if=vif"], { bridge: "lan" }],
  ])("Xen's own script does the work if the card %s", (_what, words, card) => {
    expect(run(words, card as Readonly<Record<string, string>>)).toEqual([`vif-bridge ${words.join(" ")}`]);
  });
});

test("the script is not used where somebody has changed Xen's own scripts", () => {
  put("vif-common.sh", "handle_iptable() { iptables -A FORWARD; }\n");
  put("xen-network-common.sh", "");
  put("xl.conf", "");
  expect(installVifScript(folder, join(folder, "xl.conf"))).toBeUndefined();
  expect(installVifScript(join(folder, "nowhere"))).toBeUndefined();
  expect(existsSync(join(folder, "nowhere"))).toBe(false);
});
