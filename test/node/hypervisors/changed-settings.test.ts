import { expect, test } from "vitest";
import type { DomainSpec, SettingsChange } from "../../../node/hypervisors/hypervisor.ts";
import { changedQemuSettings } from "../../../node/hypervisors/qemu/changed-settings.ts";
import { changedXenSettings } from "../../../node/hypervisors/xen/changed-settings.ts";
import { parseXenConfig } from "../../../node/hypervisors/xen/config.ts";
import { xlConfig } from "../../../node/hypervisors/xen/xl-config.ts";
import { changedGuestSettings } from "../../../node/test-guest/wasm-hypervisor.ts";

const MIB = 2 ** 20;
const MAC = "52:54:00:12:34:56";

/** A domain as it is after the change, but with its settings from before. */
function domain(config: object, vbds = ["root"], memoryBytes = 64 * MIB): DomainSpec {
  return {
    id: "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11",
    name: "web",
    memoryBytes,
    config: JSON.stringify(config),
    vbds: vbds.map((name) => ({ name, sizeBytes: MIB, socketPath: "", exportName: "" })),
  };
}

function change(request: Partial<SettingsChange> = {}): SettingsChange {
  return { nics: [], removedNics: [], vbdsBefore: ["root"], formerVbds: ["root"], ...request };
}

test("settings that a change does not name stay, null removes one, and an unchanged text stays as it is", () => {
  const spec = domain({ cpus: 1, append: "quiet", kernel: "vmlinuz" });
  const settings = '{"append": null, "cpuModel": "host"}';
  const { config } = changedQemuSettings(spec, change({ cpus: 4, settings }));
  expect(JSON.parse(config)).toEqual({ cpus: 4, kernel: "vmlinuz", cpuModel: "host" });
  const text = '{ "cpus": 2 }';
  expect(changedQemuSettings({ ...spec, config: text }, change({ cpus: 2 }))).toEqual({
    config: text,
    notes: [],
  });
});

test("a change that no host could start is refused", () => {
  expect(() => changedQemuSettings(domain({}, ["root"], 5 * MIB), change())).toThrow(
    /whole number of MiB, at least 16/,
  );
  expect(() => changedQemuSettings(domain({}), change({ settings: '{"cpu": 2}' }))).toThrow(/cpu/);
  expect(() => changedQemuSettings(domain({}), change({ settings: "[]" }))).toThrow(/must be an object/);
  expect(() => changedXenSettings({ ...domain({}), name: "9web" }, change())).toThrow(/Xen needs a letter/);
  expect(() => changedXenSettings(domain({}), change({ cpus: 999 }))).toThrow(/cpus/);
  expect(() => changedGuestSettings(domain({}), change({ cpus: 2 }))).toThrow(/one processor/);
  expect(() => changedGuestSettings(domain({}), change({ nics: [{ bridge: "br0" }] }))).toThrow(/no network/);
});

test("cards of QEMU's and Xen's domains are added, moved to another bridge, and removed by their addresses", () => {
  const nics = [{ mac: MAC, model: "e1000", backend: { type: "user" } }];
  const moved = changedQemuSettings(
    domain({ nics }),
    change({ nics: [{ mac: "52-54-00-12-34-56", bridge: "br1" }, { bridge: "br0" }] }),
  );
  const [first, second] = JSON.parse(moved.config).nics;
  expect(first).toEqual({ mac: MAC, model: "e1000", backend: { type: "bridge", bridge: "br1" } });
  // Hosts of released versions know no further fields.
  expect(second).toEqual({
    mac: expect.stringMatching(/^52:54:00(:[0-9a-f]{2}){3}$/),
    backend: { type: "bridge", bridge: "br0" },
  });
  expect(moved.notes).toEqual([`the new network card on br0 has the address ${second.mac}`]);

  const vifs = [{ mac: MAC, bridge: "xenbr0", rate: "1MB/s" }];
  const xen = changedXenSettings(domain({ vifs }), change({ nics: [{ mac: MAC, bridge: "br1" }] }));
  expect(JSON.parse(xen.config).vifs).toEqual([{ mac: MAC, bridge: "br1", rate: "1MB/s" }]);
  const none = changedXenSettings(domain({ vifs }), change({ removedNics: [MAC.toUpperCase()] }));
  expect(JSON.parse(none.config).vifs).toEqual([]);
  expect(() => changedXenSettings(domain({ vifs }), change({ removedNics: ["00:16:3e:00:00:01"] }))).toThrow(
    `the VM has no network card 00:16:3e:00:00:01; it has ${MAC}`,
  );
});

test("a QEMU guest's cards move on the bus when its disks become more, and the user is told", () => {
  const nics = [{ mac: MAC, backend: { type: "user" } }];
  const request = change({ formerVbds: ["root", undefined] });
  expect(changedQemuSettings(domain({ nics }, ["root", "data"]), request).notes.join()).toContain("enp0s3");
  expect(changedQemuSettings(domain({}, ["root", "data"]), request).notes).toEqual([]);
});

test("a Xen guest keeps the names of its disks when one between them is removed, and a new one gets the free name", () => {
  const before = { cdroms: [{ vdev: "hdd" }], readOnly: ["xvdb", "xvdc"] };
  const spec = domain(before, ["root", "logs", "new", "newer"]);
  const request = change({
    vbdsBefore: ["root", "data", "logs"],
    formerVbds: ["root", "logs", undefined, undefined],
  });
  const { config } = changedXenSettings(spec, request);
  expect(JSON.parse(config)).toEqual({
    ...before,
    vdevs: ["xvda", "xvdc", "xvdb", "xvde"],
    readOnly: ["xvdc"],
  });
  const host = { xl: "xl", kernelFolder: "/nowhere", configFolder: "/nowhere" };
  const text = xlConfig(spec, parseXenConfig(config), host);
  expect(text).toMatch(/vdev=xvdc, access=ro,[^"]* target=[^"]*\/logs"/);
  expect(text).toMatch(/vdev=xvdb, access=rw,[^"]* target=[^"]*\/new"/);
});

test("a Xen domain's limits for memory and processors rise with them", () => {
  const spec = domain({ options: { maxmem: 64, maxvcpus: 2, boot: "c" } }, ["root"], 128 * MIB);
  const { config } = changedXenSettings(spec, change({ cpus: 4 }));
  expect(JSON.parse(config)).toEqual({ cpus: 4, options: { maxmem: 128, maxvcpus: 4, boot: "c" } });
});

test("the test guest goes on only reading a user's disk that has another name now", () => {
  const spec = domain({ imageVbds: ["root", "data"] }, ["system"]);
  const request = change({ vbdsBefore: ["root", "data"], formerVbds: ["root"] });
  expect(JSON.parse(changedGuestSettings(spec, request).config)).toEqual({ imageVbds: ["system"] });
});
