/** Takes over a running guest from a stand-in for xl. `npm run testnet -- xen --volumes` does it on Xen. */

import { spawn } from "node:child_process";
import { closeSync, mkdirSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, it, onTestFinished } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { incomingXen } from "../../../../node/hypervisors/xen/incoming-memory.ts";
import { XenLiveImport } from "../../../../node/hypervisors/xen/live-import.ts";
import { ownConfig } from "../../../../node/hypervisors/xen/received-config.ts";
import { Xl } from "../../../../node/hypervisors/xen/xl.ts";
import { hasItsXl } from "../../../../node/hypervisors/xen/xl-monitor.ts";
import { xlStreamHead } from "../../../../node/hypervisors/xen/xl-stream.ts";
import { StandInXl } from "./stand-in-xl.ts";
import { xlStream } from "./xl-streams.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const UUID = "6d0a2c1e-0000-4000-8000-000000000001";
const MAC = "00:16:3e:00:00:01";
/** Lines of `xl list -v`. */
const RUNNING = `web 3 96 1 -b---- 1.2 ${UUID} - -`;
const SUSPENDED = `web 3 96 1 ---ss- 1.2 ${UUID} 2 -`;
const RENAMED = SUSPENDED.replace("web", "web--migratedaway");
const WAITING_COPY = `web--incoming 4 96 1 --p--- 0.0 ${ID} - -`;
const RUNNING_COPY = `web 4 96 1 -b---- 0.1 ${ID} - -`;
const XL = `#!/bin/sh
cd "\${0%/*}"
case "$1 $2" in
  "list -v") cat domains ;;
  "list --long") cat long ;;
  "info ") cat info ;;
  *) echo "$@" >>steps ;;
esac`;

let sender: StandInXl;
let receiver: StandInXl;
let spec: DomainSpec;

const at = (name: string): string => join(sender.folder, name);
const steps = (): string[] => readFileSync(at("steps"), "utf8").split("\n").slice(0, -1);
const step = async (text: string): Promise<void> => writeFileSync(at("steps"), `${text}\n`, { flag: "a" });
const disk = () => ({ pdev_path: at("web.img"), vdev: "xvda", format: "raw", readwrite: 1 });

function put(name: string, text: string | Buffer): void {
  mkdirSync(dirname(at(name)), { recursive: true });
  writeFileSync(at(name), text, { mode: 0o755 });
}

function runsWith(changes: object): void {
  const config = {
    c_info: { type: "pvh", name: "web", uuid: UUID },
    b_info: { max_vcpus: 1, max_memkb: 96 << 10, target_memkb: 96 << 10 },
    disks: [disk()],
    nics: [{ devid: 0, mac: MAC, bridge: "xenbr0" }],
    ...changes,
  };
  put("long", JSON.stringify([{ domid: 3, config }]));
  put("stream", xlStream({ passes: [[[0, 1, 2]], [[1]]], config: JSON.stringify(config) }));
}

/** Each call stands for another process of the daemon. */
function importer(): XenLiveImport {
  const host = { xl: "", kernelFolder: "", configFolder: "" };
  const idle = async (): Promise<void> => {};
  const configure = (text: string, arriving: DomainSpec): string => {
    const own = ownConfig(text, { spec: arriving, host, mayJoin: () => false });
    const sent = readFileSync(at("stream"));
    const expected = Buffer.concat([xlStreamHead(own), sent.subarray(sent.indexOf("LibxlFmt"))]);
    writeFileSync(join(receiver.folder, "stream"), expected);
    return own;
  };
  return new XenLiveImport({
    xl: new Xl(at("listing-xl")),
    command: sender.command,
    runDir: at("run"),
    sysfs: at("sys"),
    logFolder: sender.folder,
    copies: { resume: () => step("resume copy"), destroy: () => step("destroy copy") },
    checkBoot: idle,
    resumeSuspended: (domid) => step(`resume ${domid}`),
    receive: (_spec, translate, arriving) =>
      incomingXen({
        xl: receiver.command,
        logPath: receiver.logPath,
        configure: (text) => configure(translate(text), arriving),
        ...{ begun: idle, keep: idle, forget: idle, remove: idle, discard: idle },
        lastWords: async () => "",
      }),
  });
}

beforeEach(() => {
  [sender, receiver] = [new StandInXl(Buffer.alloc(0)), new StandInXl(Buffer.alloc(0))];
  const vbds = [{ name: "root", path: at("web.img"), sizeBytes: 4096, socketPath: "", exportName: "" }];
  spec = {
    id: ID,
    name: "web",
    memoryBytes: 96 << 20,
    config: JSON.stringify({ vifs: [{ mac: MAC }], uuid: UUID }),
    vbds,
  };
  for (const name of ["web.img", "steps", "info", `run/${ID}/guest.log`]) put(name, "");
  put("listing-xl", XL);
  put("domains", RUNNING);
  put("sys/bus/xen-backend/devices/vbd-3-51712/physical_device", "7:a");
  put("sys/dev/block/7:10/loop/backing_file", at("web.img"));
  runsWith({});
});

afterEach(() => {
  sender.remove();
  receiver.remove();
});

it("copies the guest into a domain with our UUID and our disks, and lets neither run", async () => {
  await importer().copy(spec, "web");
  expect(receiver.noted("taken").toString()).toContain(`uuid = "${ID}"`);
  expect(receiver.noted("taken").toString()).toContain(`script=block-sojourn, target=${ID}/root`);
  expect([...steps(), ...sender.running(), ...receiver.running()]).toEqual([]);
  expect(importer().unfinished()).toEqual([ID]);
  await expect(importer().copy({ ...spec, id: UUID }, "web")).rejects.toThrow("is taking it over");
});

it.each<[string, () => void]>([
  ["is paused", () => put("domains", RUNNING.replace("-b--", "--p-"))],
  ["clone has the same UUID", () => put("domains", `${RUNNING}\n${RUNNING.replace("web 3", "clone 9")}`)],
  ["runs as type hvm", () => runsWith({ c_info: { type: "hvm" } })],
  ["MiB is 128, and the file says 96", () => runsWith({ b_info: { max_memkb: 128 << 10, target_memkb: 0 } })],
  ["on bridge:xenbr0.20, and", () => runsWith({ nics: [{ mac: MAC, vlan: "20" }] })],
  ["vifname=web0", () => runsWith({ nics: [{ mac: MAC, ifname: "web0" }] })],
  ["would lose its drive xvdb", () => runsWith({ disks: [disk(), { ...disk(), vdev: "xvdb" }] })],
  ["lacks the file's disk xvda", () => runsWith({ disks: [] })],
  ["its disk xvda is /", () => runsWith({ disks: [{ ...disk(), pdev_path: at("info") }] })],
  ["another format or access", () => runsWith({ disks: [{ ...disk(), readwrite: 0 }] })],
  ["was replaced", () => put("sys/dev/block/7:10/loop/backing_file", `${at("web.img")} (deleted)`)],
  ["is a qdisk", () => rmSync(at("sys/bus"), { recursive: true })],
  ["Xen has 98MiB", () => put("info", "xen_commandline : dom0_mem=2G\nfree_memory : 98\n")],
])("leaves a guest alone, and says: %s", async (reason, change) => {
  change();
  const refusal = { code: "XL_RUNNING", message: expect.stringContaining(reason) };
  await expect(importer().copy(spec, "web")).rejects.toMatchObject(refusal);
  expect(importer().unfinished()).toEqual([]);
});

it("resumes the original if the copy fails", async () => {
  runsWith({ pcidevs: [{}] });
  await expect(importer().copy(spec, "web")).rejects.toThrow(/stays with xl.*pcidevs/);
  expect([...sender.running(), ...receiver.running()]).toEqual([]);
  put("domains", SUSPENDED);
  await importer().undo(ID);
  expect(steps()).toEqual(["resume 3", "destroy copy"]);
});

/** Starts a process with the log of xl's monitor for this domid. Returns a function that says whether it is stopped. */
function monitorOf(domid: number): () => boolean {
  const fd = openSync(at(`xl-former-name-${domid}.log`), "a");
  const child = spawn("sleep", ["600"], { stdio: ["ignore", fd, "ignore"] });
  writeFileSync(fd, `Waiting for domain former-name (domid ${domid}) to die [pid ${child.pid}]\n`);
  closeSync(fd);
  onTestFinished(() => void child.kill("SIGKILL"));
  return () => readFileSync(`/proc/${child.pid}/stat`, "utf8").includes(") T ");
}

it.each(["undo", "finish"] as const)("hides the suspended guest from xl's monitor until %s", async (end) => {
  const [isStopped, isOtherStopped] = [monitorOf(3), monitorOf(33)];
  await importer().copy(spec, "web");
  await expect.poll(isStopped).toBe(true);
  expect(isOtherStopped()).toBe(false);
  put("domains", [SUSPENDED, WAITING_COPY].join("\n"));
  await importer()[end](ID);
  expect(isStopped()).toBe(false);
});

it("ends the monitor that would reboot the guest with another UUID than its file had", async () => {
  monitorOf(4);
  await new DomainFolder({ runDir: at("run"), id: ID }).create(ID, { mode: "incoming", spec });
  put("run/xl-imports.json", JSON.stringify({ [ID]: { domid: 3, uuid: UUID } }));
  put("domains", [SUSPENDED, WAITING_COPY].join("\n"));
  expect(hasItsXl("former-name-4")).toBe(true);
  await importer().finish(ID);
  await expect.poll(() => hasItsXl("former-name-4")).toBe(false);
});

it.each([
  ["both wait", [SUSPENDED, WAITING_COPY], ["rename 3 web--migratedaway", "resume copy", "destroy 3"]],
  ["the original is renamed", [RENAMED, WAITING_COPY], ["resume copy", "destroy 3"]],
  ["the copy runs", [RENAMED, RUNNING_COPY], ["destroy 3"]],
  ["the copy has run and ended", [RENAMED], ["destroy 3"]],
  ["the copy was lost before it ran", [SUSPENDED], ["resume 3", "destroy copy"]],
  ["the original was resumed", [RUNNING, WAITING_COPY], ["destroy copy"]],
  ["xl has booted the VM again", [RUNNING.replace(" 3 ", " 5 "), WAITING_COPY], ["destroy copy"]],
  ["another VM has the number", [SUSPENDED.replace("6d0a", "ffff")], []],
])("the next daemon lets at most one guest run if %s", async (_state, domains, expected) => {
  put("run/xl-imports.json", JSON.stringify({ [ID]: { domid: 3, uuid: UUID } }));
  put("domains", domains.join("\n"));
  const next = importer();
  await ((await next.canFinish(ID)) ? next.finish(ID) : next.undo(ID));
  expect(steps()).toEqual(expected);
  expect(importer().unfinished()).toEqual([]);
});
