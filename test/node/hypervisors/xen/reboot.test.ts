import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import {
  chmodSync,
  closeSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { XlWithIds } from "../../../../node/hypervisors/xen/kept-uuids.ts";
import { XenHypervisor } from "../../../../node/hypervisors/xen/xen-hypervisor.ts";

const SPEC: DomainSpec = {
  id: "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11",
  name: "web",
  memoryBytes: 96 << 20,
  config: "{}",
  vbds: [],
};

/**
 * A program that takes the place of xl. It has one domain, whose state is in a file, and records the commands that it
 * gets.
 */
const XL = `#!/bin/sh
cd "$(dirname "$0")" || exit
echo "$@" >>told
case "$1" in
  list) echo "Name ID Mem VCPUs State Time(s) UUID Reason-Code Security Label"; cat domain ;;
  destroy) : >domain ;;
  create) echo "web 8 96 1 -b---- 0.1 ${SPEC.id} - -" >domain ;;
esac
`;

let folder: string;
let hypervisor: XenHypervisor;
let domain: DomainFolder;
/**
 * Has an entry for each window that the hypervisor adapter has requested: the commands that xl had received by then.
 * During a window, the disks go through Sojourn's own server.
 */
let windows: string[];
/** The domains whose end the hypervisor adapter has reported. */
let ended: string[];

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-xen-"));
  put("xl", XL);
  // Reports a single event when it starts, and then none.
  put("xenstore-watch", "#!/bin/sh\necho @releaseDomain\nexec sleep 600\n");
  vi.stubEnv("PATH", `${folder}:${process.env.PATH}`);
  const runDir = join(folder, "run");
  const host = { xl: join(folder, "xl"), kernelFolder: folder, configFolder: join(folder, "configs") };
  windows = [];
  // An adapter may still work when its test is over. It must not report to the next test.
  const reported: string[] = [];
  ended = reported;
  const window = { begin: async () => windows.push(told()), end: async () => undefined };
  hypervisor = new XenHypervisor({
    runDir,
    host,
    qmp: new QmpConnections(),
    window,
    onEnd: (id) => reported.push(id),
  });
  domain = new DomainFolder({ runDir, id: SPEC.id });
  await domain.create(SPEC.id, { mode: "incoming", spec: SPEC });
});
afterEach(async () => {
  hypervisor.close();
  vi.unstubAllEnvs();
  rmSync(folder, { recursive: true, maxRetries: 10 });
});

function put(name: string, text: string): void {
  writeFileSync(join(folder, name), text);
  chmodSync(join(folder, name), 0o755);
}

/** Sets the domain's state in the form that xl prints: six letters for the state, and the reason of a shutdown. */
function isThere(state: string, reason: string, name = "web"): void {
  writeFileSync(join(folder, "domain"), `${name} 7 96 1 ${state} 12.3 ${SPEC.id} ${reason} -\n`);
}

/**
 * Starts a process that looks like the xl that has created or received the domain: it has a log file with the right
 * name open.
 */
async function waits(log: string): Promise<() => Promise<void>> {
  const fd = openSync(join(folder, log), "a");
  const xl = spawn("sleep", ["600"], { stdio: ["ignore", fd, "ignore"] });
  closeSync(fd);
  await once(xl, "spawn");
  return async () => {
    xl.kill("SIGKILL");
    await once(xl, "exit");
  };
}

function told(): string {
  return existsSync(join(folder, "told")) ? readFileSync(join(folder, "told"), "utf8") : "";
}

async function until(what: () => boolean | Promise<boolean>): Promise<void> {
  await vi.waitFor(async () => expect(await what()).toBe(true), { timeout: 120_000, interval: 20 });
}

describe("if a Xen domain's xl has ended, as it does when the domain is suspended", () => {
  it("a Xen domain whose guest reboots is created again from its own settings", async () => {
    isThere("---s--", "1");
    await hypervisor.status(SPEC.id);
    await until(() => told().includes("create"));
    await until(async () => (await hypervisor.status(SPEC.id)).detail === undefined);
    expect(await hypervisor.status(SPEC.id)).toEqual({ state: "running" });
    expect(told()).toMatch(/^destroy 7$/m);
    expect(readFileSync(join(domain.path, "xl.cfg"), "utf8")).toContain(`uuid = "${SPEC.id}"`);
  });

  it("a reboot that cannot begin is tried again, and does not hide the ends of other domains", async () => {
    const config = join(domain.path, "xl.cfg");
    mkdirSync(config);
    isThere("---s--", "1");
    await Promise.all([hypervisor.status(SPEC.id), hypervisor.status("gone")]);
    await until(() => ended.includes("gone"));
    expect(told()).not.toMatch(/destroy/);
    rmSync(config, { recursive: true });
    await until(() => told().includes("create"));
    await until(async () => (await hypervisor.status(SPEC.id)).detail === undefined);
  });

  it("a Xen domain reboots with the UUID in its settings, and is found under it", async () => {
    const uuid = "c7a5fdb0-cdaf-9455-926a-d65c16db1809";
    put("xl", XL.replace(SPEC.id, uuid));
    await domain.create(SPEC.id, { mode: "boot", spec: { ...SPEC, config: JSON.stringify({ uuid }) } });
    isThere("---s--", "1");
    await until(
      async () => (await hypervisor.status(SPEC.id)).detail === undefined && told().includes("create"),
    );
    expect(await hypervisor.inspect(SPEC.id)).toMatchObject({ state: "running", domid: 8 });
    expect(readFileSync(join(domain.path, "xl.cfg"), "utf8")).toContain(`uuid = "${uuid}"`);
  });

  it.each([
    ["has crashed, and its settings want a restart", "3", '{"options":{"on_crash":"restart"}}'],
    ["starts another kernel, which only its xl could follow", "5", "{}"],
  ])("a Xen domain is created again when it %s", async (_what, reason, config) => {
    await domain.create(SPEC.id, { mode: "boot", spec: { ...SPEC, config } });
    isThere("---s--", reason);
    await hypervisor.status(SPEC.id);
    await until(() => told().includes("create"));
  });

  it("a Xen domain whose guest powers off is destroyed", async () => {
    isThere("---s--", "0");
    await hypervisor.status(SPEC.id);
    await until(() => ended.length > 0);
    expect(told()).toMatch(/^destroy 7$/m);
    expect(ended).toEqual([SPEC.id]);
    expect(hypervisor.tellsEnds).toBe(true);
    expect(await hypervisor.status(SPEC.id)).toEqual({ state: "shutoff" });
  });

  it("the written blocks are read from a Xen domain's QEMU before the domain is destroyed", async () => {
    await domain.create(SPEC.id, { mode: "boot", spec: { ...SPEC, config: '{"backend":"qdisk"}' } });
    // Here, the xl process of the domain does nothing and may be about to exit.
    const end = await waits("xl-web.log");
    isThere("---s--", "0");
    await hypervisor.status(SPEC.id);
    await until(() => /^destroy 7$/m.test(told()));
    expect(windows).toHaveLength(1);
    expect(windows[0]).not.toMatch(/destroy/);
    await end();
  });

  it("a Xen domain is created again if its guest's reboot has ended a migration", async () => {
    isThere("-b----", "-");
    await hypervisor.status(SPEC.id);
    await until(() => (told().match(/^list/gm)?.length ?? 0) >= 2);
    const memory = await hypervisor.migrateOut(SPEC.id);
    isThere("---s--", "1");
    await memory.cancel();
    await until(() => told().includes("create"));
    await until(async () => (await hypervisor.status(SPEC.id)).detail === undefined);
  });

  it.each([
    ["is suspended for a handover", "---s--", "2", []],
    ["has crashed, and is preserved", "---s--", "3", [SPEC.id]],
    ["runs", "-b----", "-", []],
  ])("a Xen domain is left alone when it %s", async (_what, state, reason, ends) => {
    isThere(state, reason);
    await hypervisor.status(SPEC.id);
    // xl must have listed the domains twice: once for `status`, and once after the event from xenstore.
    await until(() => (told().match(/^list/gm)?.length ?? 0) >= 2);
    await until(() => ended.length === ends.length);
    expect(told()).not.toMatch(/destroy|create/);
    expect(ended).toEqual(ends);
  });
});

it("a running Xen domain that gets another name stays with its xl, and its configuration follows", async () => {
  const end = await waits("xl-web.log");
  isThere("-b----", "-");
  await hypervisor.resume(SPEC.id);
  await hypervisor.rename({ id: SPEC.id, name: "shop" });
  expect(told()).toMatch(/^rename 7 shop$/m);
  const configs = join(folder, "configs");
  expect(existsSync(join(configs, "web.cfg"))).toBe(false);
  expect(readFileSync(join(configs, "shop.cfg"), "utf8")).toContain('name = "shop"');
  // Its xl acts on the reboot. If Sojourn did so, too, the domain would be created twice.
  isThere("---s--", "1");
  expect(await hypervisor.status(SPEC.id)).toEqual({ state: "running", detail: "it reboots" });
  await end();
});

it("a crash between the record and Xen leaves no Xen domain with a name that its next host refuses", async () => {
  isThere("-b----", "-");
  await hypervisor.survey({ ...SPEC, name: "shop" });
  expect(told()).toMatch(/^rename 7 shop$/m);
  expect((await domain.domain())?.spec.name).toBe("shop");
});

it.each(["former", "web--incoming"])(
  "a running guest that Xen calls %s gets its name back before it migrates",
  async (name) => {
    isThere("-b----", "-", name);
    await hypervisor.survey(SPEC);
    expect(told()).toMatch(/^rename 7 web$/m);
  },
);

it.each([
  ["has the right name", "-b----", "-", "web"],
  ["has arrived, and does not run yet", "--p---", "-", "web--incoming"],
  ["reboots", "---s--", "1", "former"],
  ["is being removed", "-----d", "-", "(null)"],
])("a survey does not rename a Xen domain that %s", async (_what, state, reason, name) => {
  isThere(state, reason, name);
  await hypervisor.survey(SPEC);
  expect(told()).not.toMatch(/rename/);
});

it("a survey does not rename an arrived guest at the same time as the handover", async () => {
  // The first `xl rename` lasts until the test writes to the pipe.
  execFileSync("mkfifo", [join(folder, "pipe")]);
  put("xl", XL.replace("esac", "  rename) if mkdir renaming; then cat pipe; fi ;;\nesac"));
  writeFileSync(join(domain.path, "whole"), "");
  isThere("-b----", "-", "web--incoming");
  const resumed = hypervisor.resume(SPEC.id);
  await until(() => existsSync(join(folder, "renaming")));
  await hypervisor.survey(SPEC);
  writeFileSync(join(folder, "pipe"), "");
  await resumed;
  expect(told().match(/^rename/gm)).toHaveLength(1);
});

describe("if xl has another guest with the name of an arriving VM", () => {
  function hasNamesake(state: string): void {
    writeFileSync(
      join(folder, "domain"),
      `web 3 96 1 ${state} 1.2 c7a5fdb0-cdaf-9455-926a-d65c16db1809 - -\n`,
    );
  }

  it("the VM is refused, and that guest is left alone", async () => {
    hasNamesake("-b----");
    await expect(hypervisor.migrateIn(SPEC)).rejects.toThrow("sojourn set web --name");
    expect(told()).not.toMatch(/destroy|migrate-receive/);
  });

  it("the VM is accepted under another name, or if Xen is removing that guest", async () => {
    const xl = new XlWithIds(join(folder, "xl"), folder);
    hasNamesake("-b----");
    await xl.refuseNamesake({ ...SPEC, name: "shop" });
    hasNamesake("--p--d");
    await xl.refuseNamesake(SPEC);
  });
});

it("a guest that is paused while it shuts down is not destroyed before it is off", async () => {
  put("xl", XL.replace("esac", "  shutdown) sed -i s/-b----/--p---/ domain ;;\nesac"));
  isThere("-b----", "-");
  const stopped = hypervisor.shutdown(SPEC.id);
  await until(() => /^shutdown.*\n(list.*\n){3}|^destroy/m.test(told()));
  expect(told()).not.toMatch(/destroy/);
  isThere("---s--", "0");
  await stopped;
  expect(told()).toMatch(/^destroy 7$/m);
});

it("xl lists the domains once if the status of many is asked for at once", async () => {
  const lists = (): number => told().match(/^list/gm)?.length ?? 0;
  isThere("-b----", "-");
  await hypervisor.status(SPEC.id);
  await until(() => lists() >= 2);
  const before = lists();
  const others = Array.from({ length: 20 }, (_, index) => hypervisor.status(`other-${index}`));
  const [web, ...off] = await Promise.all([hypervisor.status(SPEC.id), ...others]);
  expect(web).toEqual({ state: "running" });
  expect(new Set(off.map(({ state }) => state))).toEqual(new Set(["shutoff"]));
  expect(lists() - before).toBe(1);
});

describe.each(["xl-web.log", "xl-web--incoming.log.1"])(
  "if a Xen domain's xl still runs, with the log %s",
  (log) => {
    it.each([
      ["reboots", "1", { state: "running", detail: "it reboots" }],
      ["powers off", "0", { state: "shutoff" }],
    ])("a Xen domain is left to its xl when it %s", async (_what, reason, status) => {
      const end = await waits(log);
      isThere("---s--", reason);
      await hypervisor.status(SPEC.id);
      await until(() => (told().match(/^list/gm)?.length ?? 0) >= 2);
      expect(await hypervisor.status(SPEC.id)).toEqual(status);
      expect(told()).not.toMatch(/destroy|create/);
      await end();
    });

    it("a Xen domain that is not listed reboots while its xl runs, and is off without its xl", async () => {
      const end = await waits(log);
      writeFileSync(join(folder, "domain"), "");
      expect(await hypervisor.status(SPEC.id)).toEqual({ state: "running", detail: "it reboots" });
      await end();
      expect(await hypervisor.status(SPEC.id)).toEqual({ state: "shutoff" });
    });
  },
);

describe("the disks of an arriving guest", () => {
  // The disk has no device here, so the error tells which step came first.
  it.each([
    ["pvh", "at once", /is gone/],
    ["hvm", "only when its QEMU has read from them", /xl has failed/],
  ])("of type %s go to the exports %s", async (type, _, error) => {
    const vbds = [{ name: "root", sizeBytes: 1 << 20, socketPath: join(folder, "nbd"), exportName: "root" }];
    await domain.write({ mode: "incoming", spec: { ...SPEC, config: JSON.stringify({ type }), vbds } });
    const loaded = Promise.reject(new Error("xl has failed"));
    loaded.catch(() => undefined);
    await expect(hypervisor.makeReady(SPEC.id, loaded)).rejects.toThrow(error);
  });
});
