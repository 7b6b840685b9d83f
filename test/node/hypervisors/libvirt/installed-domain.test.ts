/** Tests what two hosts do with a domain as `virt-install` makes it, on the recorded answers of two versions of libvirt. */

import { existsSync, mkdirSync, mkdtempSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { gzipSync } from "node:zlib";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { withoutSecrets } from "../../../../node/api/domains/without-secrets.ts";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { Arrivals } from "../../../../node/hypervisors/libvirt/arrivals.ts";
import { definedFolder } from "../../../../node/hypervisors/libvirt/defined-marks.ts";
import { Definitions } from "../../../../node/hypervisors/libvirt/definitions.ts";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { Elsewhere, elsewhereFolder } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { differencesHere, needsOf, tryHere } from "../../../../node/hypervisors/libvirt/host-check.ts";
import { refuseLateChanges } from "../../../../node/hypervisors/libvirt/late-changes.ts";
import { LibvirtRestingDomains } from "../../../../node/hypervisors/libvirt/resting-domains.ts";
import { surveyed } from "../../../../node/hypervisors/libvirt/survey.ts";
import * as xdr from "../../../../node/hypervisors/libvirt/xdr.ts";
import { layerName } from "../../../../protocol/layers.ts";
import { cd, RecordedHost, VERSIONS } from "./recorded-host.ts";
import { domainRef, hyper } from "./stand-in-libvirt.ts";

const NVRAM = "/var/lib/libvirt/qemu/nvram/web_VARS.fd";
const LOADER = "/usr/share/OVMF/OVMF_CODE_4M.fd";
const AS_ROOT = "<seclabel type='static' model='dac' relabel='no'><label>+0:+0</label></seclabel>";
const NUMA = "<numatune><memory nodeset='1'/></numatune>";

let folder: string;
let here: RecordedHost;
let there: RecordedHost;
let spec: DomainSpec;
let uuid: string;
let tpm: string;
let iso: string;

function furnish(version: string): void {
  folder = mkdtempSync(join(tmpdir(), "lv-"));
  const images = join(folder, "images");
  iso = join(images, "tools.iso");
  mkdirSync(images);
  writeFileSync(iso, cd("tools"));
  [here, there] = ["a", "b"].map((name) => {
    const host = new RecordedHost(join(folder, name), version, images);
    for (const file of [LOADER, "/usr/share/OVMF/OVMF_VARS_4M.fd"]) host.put(file, "firmware");
    host.put("/usr/bin/qemu-system-x86_64", "");
    host.put(iso, cd("tools"));
    return host;
  }) as [RecordedHost, RecordedHost];
  there.change("list", () => "");
  const domain = readDomain(here.answer("dumpxml--migratable"));
  ({ uuid } = domain);
  tpm = `/var/lib/libvirt/swtpm/${uuid}/tpm2/tpm2-00.permall`;
  here.put(NVRAM, "variables");
  here.put(tpm, "keys");
  const vbds = domain.disks.map(({ name, path }) => ({
    name,
    path,
    sizeBytes: 0,
    socketPath: "",
    exportName: "",
  }));
  spec = { id: "d", name: "web", memoryBytes: domain.memoryBytes, config: JSON.stringify({ uuid }), vbds };
}

function survey(host = here): Promise<string> {
  return surveyed(host, spec, { state: "running" });
}

function definitionsOf(host: RecordedHost): Definitions {
  return new Definitions({ ...host, host });
}

function stateOf(host: RecordedHost): string[] {
  return [host.read(host.states.nvramOf(uuid)), host.read(tpm)];
}

function without(value: string): (text: string) => string {
  return (text) => text.replaceAll(`<value>${value}</value>`, "");
}

afterEach(() => rmSync(folder, { recursive: true }));

describe.each(VERSIONS)("a domain of virt-install that arrives, with libvirt %s", (version) => {
  beforeEach(() => furnish(version));

  it("gets its edited definition, autostart, UEFI variables and TPM, and the pool sees its disks", async () => {
    here.change("dominfo", (text) => text.replace("disable", "enable"));
    here.change("dumpxml--inactive", (text) => text.replace("262144", "524288"));
    const config = await survey();
    await tryHere(there, config);
    const vbds = spec.vbds.map((vbd) => ({ ...vbd, path: join(there.imageFolder, vbd.name) }));
    await definitionsOf(there).give({ ...spec, config, vbds }, { isNew: true });
    const given = there.answer("define.given");
    expect(readDomain(given)).toMatchObject({
      memoryBytes: 512 << 20,
      disks: vbds.map(({ name, path }) => ({ name, path })),
      media: [{ drive: "sda", path: iso }],
      firmware: { nvram: { path: there.states.nvramOf(uuid) }, tpm: { version: "2.0" } },
    });
    expect(given).toMatch(/<description>Sells &lt;things.*<libosinfo:os /s);
    expect(stateOf(there)).toEqual(["variables", "keys"]);
    expect(there.answer("asked")).toContain(`autostart ${uuid}\n`);
    expect(there.answer("asked")).toContain(`pool-refresh ${there.answer("pool-list").trim()}`);
  });

  it.each<[string, () => void]>([
    [
      "libvirt's network default",
      () => there.change("net-info", (text) => text.replace(/(?<=Active: +)yes/, "no")),
    ],
    ["the machine type pc-q35-10.0", () => there.fail("domcapabilities --machine", "ungültiges Argument", 8)],
    [
      "KVM",
      () => {
        here.change("dumpxml--migratable", (xml) => xml.replace("<domain type='qemu'", "<domain type='kvm'"));
        there.fail("domcapabilities", "无效参数", 8);
      },
    ],
    [`the firmware ${LOADER}`, () => there.remove(LOADER)],
    ["a UEFI firmware", () => there.change("domcapabilities", without("efi"))],
    ["swtpm", () => there.change("domcapabilities", without("emulator"))],
    ["a QEMU with screens of the type spice", () => there.change("domcapabilities", without("spice"))],
    ["a QEMU with the video card virtio", () => there.change("domcapabilities", without("virtio"))],
    ["the CD", () => there.put(iso, cd("another one"))],
    ["the bridge br7", () => here.change("dumpxml--inactive", onBridge)],
    [
      "the NUMA nodes 1",
      () => here.change("dumpxml--inactive", (xml) => xml.replace("</domain>", `${NUMA}$&`)),
    ],
  ])("is refused by a host that lacks %s", async (words, take) => {
    take();
    await expect(tryHere(there, await survey())).rejects.toThrow(`this host lacks ${words}`);
  });

  it("is told all that a host lacks at once, and the folder for its disks too", async () => {
    there.remove(there.imageFolder);
    await expect(tryHere(there, await survey())).rejects.toThrow(
      /the CD .*change-media web sda --eject.*; the folder/,
    );
  });

  it("is refused where another domain has its name or its UUID", async () => {
    const config = await survey();
    there.change("list", () => `${uuid.replace(/.$/, "0")} web\n`);
    await expect(tryHere(there, config)).rejects.toThrow("libvirt has another domain web");
    there.change("list", () => `${uuid} web shop\n`);
    await expect(tryHere(there, config)).rejects.toThrow("domain web shop on this host has its UUID");
  });

  it("is warned of another processor, and refused where the host's own does not fit", async () => {
    const differences = async () => differencesHere(there, await survey(), await needsOf(here, uuid));
    expect(await differences()).toEqual([]);
    there.put("answers/hypervisor-cpu-compare", "incompatible");
    expect((await differences())[0]).toEqual({ text: expect.stringContaining("CPU model"), isFatal: false });
    here.change("dumpxml--migratable", (text) =>
      text.replace(/<cpu .*<\/cpu>/s, "<cpu mode='host-passthrough'/>"),
    );
    there.put(LOADER, "a larger firmware");
    expect((await differences()).slice(0, 2)).toEqual([
      { text: expect.stringContaining("processor lacks"), isFatal: true },
      { text: expect.stringContaining("has 17 bytes, and the guest's has 8"), isFatal: true },
    ]);
    expect(there.answer("hypervisor-cpu-compare.given")).toMatch(/^<cpu mode='custom'.*>EPYC<.*<feature /s);
  });

  it("travels with the processor that its guest has got, and is refused where that does not fit", async () => {
    const real =
      "<cpu mode='custom' match='exact' check='full'><model>Westmere</model><feature policy='require' name='hypervisor'/></cpu>";
    here.put("answers/dumpxml", here.answer("dumpxml--migratable").replace(/<cpu .*<\/cpu>/s, real));
    const { xml, definition } = JSON.parse(await survey());
    expect([xml.includes(real), definition.includes("Westmere")]).toEqual([true, false]);
    const differences = async () => differencesHere(there, await survey(), await needsOf(here, uuid));
    there.put("answers/hypervisor-cpu-compare", "incompatible");
    expect(await differences()).toEqual([
      { text: expect.stringContaining("processor lacks"), isFatal: true },
    ]);
    expect(there.answer("hypervisor-cpu-compare.given")).toContain("Westmere");
    // A comparison that fails on the guest's own host proves nothing.
    here.put("answers/hypervisor-cpu-compare", "incompatible");
    expect(await differences()).toMatchObject([{ isFatal: false }]);
  });

  it.each([
    [2_000_000_000, "no", 1],
    [2_000_000_000, "yes", 0],
    [3_000_700_000, "no", 0],
  ])(
    "with a TSC of 3 GHz, on a host with %d Hz and scaling '%s', has %d obstacles",
    async (hz, scaling, count) => {
      here.change("dumpxml--migratable", (text) =>
        text
          .replace(/<domain type='\w+'/, "<domain type='kvm'")
          .replace("</clock>", "<timer name='tsc' frequency='3000000000'/></clock>"),
      );
      const counter = `<counter name='tsc' frequency='${hz}' scaling='${scaling}'/>`;
      there.put("answers/capabilities", `<capabilities><host><cpu>${counter}</cpu></host></capabilities>`);
      const differences = await differencesHere(there, await survey(), await needsOf(here, uuid));
      expect(differences.filter(({ text, isFatal }) => isFatal && text.includes("TSC"))).toHaveLength(count);
    },
  );

  it("never counts as fitting the processor because libvirt refuses in another language, or does not answer", async () => {
    here.change("dumpxml--migratable", (text) =>
      text.replace(/<cpu .*<\/cpu>/s, "<cpu mode='host-passthrough'/>"),
    );
    const isRefused = async (): Promise<boolean> =>
      (await differencesHere(there, await survey(), await needsOf(here, uuid))).some(
        ({ isFatal }) => isFatal,
      );
    expect(await isRefused()).toBe(false);
    there.fail("hypervisor-cpu-compare", "Interner Fehler: Unbekanntes CPU-Modell EPYC", 1);
    expect(await isRefused()).toBe(true);
    there.disconnectAt("hypervisor-cpu-compare");
    await expect(isRefused()).rejects.toThrow("libvirt has closed the connection");
  });

  it("does not lack a network because libvirt does not answer", async () => {
    there.disconnectAt("net-info");
    await expect(tryHere(there, await survey())).rejects.toThrow("libvirt has closed the connection");
  });

  it("keeps an edited definition if libvirt does not say whether it has one", async () => {
    const config = await survey();
    there.disconnectAt("dominfo");
    await expect(definitionsOf(there).give({ ...spec, config }, { isNew: false })).rejects.toThrow("closed");
    expect(there.answer("asked")).not.toContain("define");
  });
});

describe("the XML of an arriving VM", () => {
  const ROOT_USER = "<seclabel type='static' model='dac' relabel='no'><label>+0:+0</label></seclabel>";

  beforeEach(() => furnish("11.3"));

  function edit(how: (xml: string) => string): void {
    for (const name of ["dumpxml--inactive", "dumpxml--migratable"]) here.change(name, how);
  }

  it("reaches libvirt only as written text, also for its memory and its snapshots", async () => {
    const config = JSON.parse(await survey());
    const xml = config.xml.replace("</domain>", `<!-- theirs --><?theirs?>${ROOT_USER}</domain>`);
    const snapshot = `<domainsnapshot><!-- theirs --><name>one</name>${xml.replace(">web<", ">theirs<")}</domainsnapshot>`;
    const snapshots = [{ xml: snapshot, isCurrent: true }];
    const arrived = { ...spec, config: JSON.stringify({ ...config, xml, definition: xml, snapshots }) };
    await definitionsOf(there).give(arrived, { isNew: true });
    const inStream = await definitionsOf(there).settle(arrived, "xml");
    for (const given of [inStream, there.answer("define.given"), there.answer("snapshot-create.given")]) {
      expect(given).toContain(`<uuid>${uuid}</uuid>`);
      expect(given).not.toMatch(/theirs|seclabel/);
    }
  });

  it("has its labels and files again when it returns to its old disks, and only then", async () => {
    const disk = spec.vbds[0]!.path!;
    writeFileSync(disk, Buffer.alloc(4096));
    here.put("/srv/vars.fd", "variables");
    const label = `${disk}'><seclabel model='dac' relabel='no'/></source>`;
    edit((xml) =>
      xml.replace(`${disk}'/>`, label).replace(NVRAM, "/srv/vars.fd").replace("</domain>", `${ROOT_USER}$&`),
    );
    await definitionsOf(there).give({ ...spec, config: await survey() }, { isNew: true });
    await definitionsOf(here).take(uuid);
    expect(there.answer("define.given")).not.toMatch(/seclabel|\/srv/);
    for (const name of ["dumpxml--inactive", "dumpxml--migratable"])
      there.change(name, () => there.answer("define.given"));
    there.put(there.states.nvramOf(uuid), "their variables");
    const returning = { ...spec, config: await survey(there) };
    const given = async (vm: DomainSpec): Promise<string> => {
      await definitionsOf(here).give(vm, { isNew: true });
      return here.answer("define.given");
    };
    expect(await given(returning)).toMatch(
      />\/srv\/vars.fd<.*<seclabel model='dac' relabel='no'\/>.*\+0:\+0/s,
    );
    expect(here.read("/srv/vars.fd")).toBe("their variables");
    expect(await given({ ...returning, id: "another" })).not.toMatch(/seclabel|\/srv/);
    // A source without a proof gets new files, and the old ones are kept beside them.
    renameSync(disk, `${disk}.kept`);
    writeFileSync(disk, "blocks");
    expect(await given(returning)).not.toMatch(/seclabel|\/srv/);
  });

  it("is refused where the same XML was defined, unless that is what the VM left there", async () => {
    const config = await survey();
    there.change("list", () => `${uuid} web\n`);
    const refusal = /has another VM web with its UUID.*virsh undefine web/;
    await expect(tryHere(there, config)).rejects.toThrow(refusal);
    await there.elsewhere.leaves(uuid, ["/images/old.img"]);
    await expect(tryHere(there, config)).rejects.toThrow(refusal);
    await there.elsewhere.leaves(uuid, [spec.vbds[0]!.path!]);
    await tryHere(there, config);
  });

  it("replaces no VM that was defined after the check, as before a failover", async () => {
    there.put(tpm, "the other VM's keys");
    const folderOf = (id: string): DomainFolder => new DomainFolder({ runDir: there.root, id });
    const resting = new LibvirtRestingDomains({ ...there, definitions: definitionsOf(there), folderOf });
    const vbds = spec.vbds.map((vbd) => ({ ...vbd, path: join(there.imageFolder, vbd.name) }));
    await expect(resting.arrives({ ...spec, config: await survey(), vbds })).rejects.toThrow(
      "another VM web",
    );
    expect(there.read(tpm)).toBe("the other VM's keys");
    expect(there.answer("asked")).not.toContain("define");
  });

  it("makes libvirt run no program that the source names, and the plan says so", async () => {
    there.put("/usr/bin/qemu-nbd", "");
    edit((xml) => xml.replace("qemu-system-x86_64", "qemu-nbd"));
    const config = await survey();
    await tryHere(there, config);
    expect(there.answer("domcapabilities.given")).toBe("");
    expect(await differencesHere(there, config, await needsOf(here, uuid))).toContainEqual({
      text: "libvirt's default emulator runs it there, not /usr/bin/qemu-nbd",
      isFatal: false,
    });
  });

  it("is told what it loses also while it is off, and nothing about the processor that it has left", async () => {
    edit((xml) => xml.replace("</domain>", `${ROOT_USER}$&`));
    there.put("answers/hypervisor-cpu-compare", "incompatible");
    expect(await differencesHere(there, await survey(), await needsOf(here, uuid, { isOff: true }))).toEqual([
      { text: expect.stringContaining("<seclabel>"), isFatal: false },
    ]);
  });

  it("takes the name of no interface of this host", async () => {
    edit((xml) => xml.replace("<source network='default'/>", "$&<target dev='eth0'/>"));
    await tryHere(there, await survey());
    there.put("/sys/class/net/eth0", "");
    await expect(tryHere(there, await survey())).rejects.toThrow("the free name eth0");
  });
});

describe("a domain beside virsh", () => {
  beforeEach(() => furnish("9.0"));

  it.each([
    ["dumpxml--inactive", "262144", "524288"],
    ["dumpxml--migratable", "<graphics type='spice'", "$& passwd='example'"],
    ["dumpxml--migratable", "</devices>", "<input type='tablet' bus='virtio'/>$&"],
    ["dumpxml--migratable", "<source network='default'", "<link state='down'/>$&"],
    ["dominfo", "disable", "enable"],
  ])("stays if its %s changes at %s during a migration", async (answer, before, after) => {
    const config = await survey();
    here.change("dumpxml--migratable", (xml) => xml.replace(/(?<=<currentMemory[^>]*>)\d+/, "131072"));
    await refuseLateChanges(here.libvirt, config, here.root);
    here.change(answer, (text) => text.replace(before, after));
    await expect(refuseLateChanges(here.libvirt, config, here.root)).rejects.toThrow("settings were changed");
  });

  it("is defined for its first start on a host, but not again after `virsh undefine`", async () => {
    const vm = { ...spec, config: await survey() };
    const start = () => definitionsOf(there).give(vm, { isNew: false });
    const defines = () => there.answer("asked").match(/^define$/gm)?.length;
    there.fail("dominfo", "Domain nicht gefunden", 42);
    await start();
    const { message } = await start().catch((error) => error);
    expect([message, defines()]).toEqual([
      expect.stringMatching(/sojourn release web.*sojourn restore web/),
      1,
    ]);
    expect(readFileSync(/virsh define ([^`]+)/.exec(message)![1]!, "utf8")).toBe(
      there.answer("define.given"),
    );
    // The VM leaves, and comes back by a failover.
    await definitionsOf(there).take(uuid);
    await start();
    expect(defines()).toBe(2);
  });

  it("is not defined again if libvirt had it before Sojourn did, nor started after `virsh migrate`", async () => {
    const vm = { ...spec, config: await survey() };
    const start = () => definitionsOf(here).give(vm, { isNew: false });
    await start();
    writeFileSync(join(definedFolder(here.elsewhere.dataDir), `${uuid}.migrated`), "");
    await expect(start()).rejects.toThrow("could run twice");
    here.fail("dominfo", "Domain nicht gefunden", 42);
    await expect(start()).rejects.toThrow("libvirt no longer has this VM");
  });

  it("says why libvirt refuses its definition, and accepts the one that the operator has corrected", async () => {
    const vm = { ...spec, config: await survey() };
    const definitions = definitionsOf(there);
    const give = () => definitions.give(vm, { isNew: true });
    there.fail("define", "unsupported configuration");
    there.fail("dominfo", "Domain nicht gefunden", 42);
    await expect(give()).rejects.toThrow("unsupported configuration");
    const path = /virsh define ([^`]+)/.exec(definitions.refusalOf(vm.config)!.remedy)![1]!;
    expect(readFileSync(path, "utf8")).toContain(uuid);
    writeFileSync(path, "corrected");
    await expect(give()).rejects.toThrow(path);
    expect(readFileSync(path, "utf8")).toBe("corrected");
    there.recover("dominfo");
    await give();
    expect([definitions.refusalOf(vm.config), existsSync(path)]).toEqual([undefined, false]);
  });

  it("gets a free port for its screen if another VM has taken the one that it had here", async () => {
    const withPort = (xml: string) =>
      xml.replace(/(<graphics type='\w+')[^>]*/, "$1 port='5907' autoport='no'");
    here.change("dumpxml--inactive", withPort);
    const vm = { ...spec, config: await survey() };
    const needs = await needsOf(here, uuid);
    const screen = async () => /<graphics[^>]*/.exec(await definitionsOf(here).settle(vm, "xml"))![0];
    expect(await screen()).toContain("5907");
    const other = { uuid: uuid.replace(/^.{8}/, "00000000"), name: "db", id: 4 };
    here.server.handlers.CONNECT_LIST_ALL_DOMAINS = () => [xdr.int(1), domainRef(other), xdr.int(1)];
    expect(await screen()).not.toContain("5907");
    expect(JSON.stringify(await differencesHere(here, vm.config, needs))).toContain(
      "db has taken its port 5907",
    );
  });

  it.each([
    [9, "require", 2, []],
    [10, "disable", 2, ["require"]],
    [10, "disable", 1, ["disable"]],
  ])(
    "arrives with the feature ht as QEMU %i reports it (%s, %i cores)",
    async (major, policy, cores, wanted) => {
      const cpu = `<cpu mode='custom' check='full'><model>qemu64</model><topology sockets='1' cores='${cores}' threads='1'/>
      <feature policy='${policy}' name='ht'/></cpu>`;
      const settings = JSON.parse(await survey());
      const xml = settings.xml.replace(/<cpu\b(?:[^>]*\/>|.*?<\/cpu>)/s, cpu);
      there.server.handlers.CONNECT_GET_VERSION = () => [hyper(major * 1e6)];
      const machine = await definitionsOf(there).settle(
        { ...spec, config: JSON.stringify({ ...settings, xml }) },
        "xml",
      );
      expect([...machine.matchAll(/policy='(\w+)' name='ht'/g)].map((match) => match[1])).toEqual(wanted);
    },
  );

  it("keeps its host's settings when a restore replaces its disks", async () => {
    here.change("dumpxml--inactive", (xml) => xml.replace("</domain>", `${AS_ROOT}$&`));
    const vm = { ...spec, config: await survey() };
    writeFileSync(vm.vbds[0]!.path!, "restored");
    await definitionsOf(here).keepHostSettings(vm);
    // A daemon that was killed repeats the step, after libvirt has forgotten the VM.
    writeFileSync(vm.vbds[1]!.path!, "restored");
    here.fail("dumpxml--inactive", "Domain nicht gefunden", 42);
    await definitionsOf(here).keepHostSettings(vm);
    expect(await definitionsOf(here).settle(vm, "definition")).toContain("<label>+0:+0</label>");
  });

  it.each([
    ["an image that is no CD", (xml: string) => xml, () => iso],
    [
      "the host's drive",
      (xml: string) =>
        xml
          .replace("type='file' device='cdrom'", "type='block' device='cdrom'")
          .replace(`file='${iso}'`, "dev='/dev/sr0'"),
      () => "/dev/sr0",
    ],
  ])("has %s in its drive again after a restore", async (_, change, source) => {
    const config = JSON.stringify(JSON.parse(await survey()), (key, value) =>
      key === "definition" ? value.replace(`<source file='${iso}'/>`, "") : value,
    );
    const vm = { ...spec, config };
    const restored = async () => {
      await definitionsOf(here).keepHostSettings(vm);
      return definitionsOf(here).settle(vm, "definition");
    };
    // The backup's drive is empty, and a CD would have been in the backup.
    expect(await restored()).not.toContain(iso);
    here.put(iso, "a seed with FAT");
    here.change("dumpxml--inactive", change);
    expect(await restored()).toContain(source());
  });

  it("gets its CD's own path again when it comes home", async () => {
    const home = JSON.parse(await survey());
    const layer = { sha256: "a".repeat(64), sizeBytes: 64 << 10, format: "raw" } as const;
    const file = join(here.imageFolder, layerName(layer));
    const config = JSON.stringify({ ...home, layers: [{ ...layer, file: iso }] }).replaceAll(iso, file);
    const drive = async () =>
      readDomain(await definitionsOf(here).settle({ ...spec, config }, "definition")).media[0]!.path;
    expect(await drive()).toBe(iso);
    here.put(iso, cd("another one"));
    expect(await drive()).toBe(file);
  });

  it("is refused before anything depends on it, if the other libvirt refuses its definition", async () => {
    const config = await survey();
    there.fail("validate", "unknown sound model 'virtio'", 67);
    await expect(tryHere(there, config)).rejects.toThrow("refuses the VM's definition: unknown sound model");
    there.recover("validate");
    for (let tries = 0; tries < 2; tries++) await tryHere(there, config);
    expect(there.answer("asked").match(/^(?:validate|define)$/gm)).toEqual(["validate", "validate"]);
    there.server.handlers.CONNECT_GET_LIB_VERSION = () => [hyper(8_000_000)];
    there.fail("validate", "unknown sound model 'virtio'", 67);
    await expect(tryHere(there, config)).rejects.toThrow("refuses the VM's definition");
  });

  it("needs its card's port group", async () => {
    here.change("dumpxml--inactive", (xml) => xml.replace("<source network='default'", "$& portgroup='dmz'"));
    await expect(tryHere(there, await survey())).rejects.toThrow(
      "the port group dmz of libvirt's network default",
    );
    there.put("answers/net-dumpxml", "<network><portgroup name='dmz'/></network>");
    await tryHere(there, await survey());
  });
});

it("an older libvirt gets a definition without what a newer one has added, and with the same firmware", async () => {
  furnish("11.3");
  const older = new RecordedHost(join(folder, "older"), "9.0", here.imageFolder);
  const vm = { ...spec, config: await survey() };
  const [same, fitted] = await Promise.all(
    [there, older].map((host) => definitionsOf(host).settle(vm, "definition")),
  );
  expect(same).toMatch(/<os firmware='efi'>.*<firmware>.*itco/s);
  expect(fitted).not.toMatch(/firmware=|<firmware>|itco/);
  expect(fitted).toMatch(new RegExp(`>${LOADER}</loader>.*i6300esb`, "s"));
});

function onBridge(xml: string): string {
  return xml.replace("type='network'", "type='bridge'").replace("network='default'", "bridge='br7'");
}

describe("the UEFI variables and the TPM of a domain", () => {
  beforeEach(() => furnish("9.0"));

  it("are written once, so that the same settings never undo what the guest has written since", async () => {
    const arrived = { ...spec, config: await survey() };
    await definitionsOf(there).give(arrived, { isNew: true });
    there.put(tpm, "newer keys");
    there.remove(there.states.nvramOf(uuid));
    await definitionsOf(there).give(arrived, { isNew: true });
    expect(stateOf(there)).toEqual(["variables", "newer keys"]);
  });

  it("are written again if they come with another host's disks a second time, as after a restore there", async () => {
    const arrived = { ...spec, config: await survey() };
    const definitions = definitionsOf(there);
    const folderOf = (id: string): DomainFolder => new DomainFolder({ runDir: there.root, id });
    const resting = new LibvirtRestingDomains({ ...there, definitions, folderOf });
    await resting.arrives(arrived);
    there.put(tpm, "newer keys");
    await resting.leaves(arrived);
    await resting.forgetStay(arrived);
    await resting.arrives(arrived);
    expect(stateOf(there)).toEqual(["variables", "keys"]);
  });

  it("stay as they are on a host that takes its domain back, and are replaced when it returns", async () => {
    const left = { ...spec, config: await survey() };
    here.put(NVRAM, "last variables");
    here.put(tpm, "last keys");
    await definitionsOf(here).take(uuid);
    expect(here.answer("asked")).toMatch(/^undefine .* --keep-nvram --keep-tpm$/m);
    expect(existsSync(join(here.root, NVRAM))).toBe(false);
    await definitionsOf(here).give(left, { isNew: true });
    expect(stateOf(here)).toEqual(["last variables", "last keys"]);
    there.put(NVRAM, "their variables");
    there.put(tpm, "their keys");
    await definitionsOf(here).give({ ...spec, config: await survey(there) }, { isNew: true });
    expect(stateOf(here)).toEqual(["their variables", "their keys"]);
  });

  it("are not undefined without the flag that keeps the TPM, unless libvirt does not know it", async () => {
    const attempts = async (number: number): Promise<string[]> => {
      here.put("answers/asked", "");
      here.fail("undefine", "Fehler", number);
      await definitionsOf(here).take(uuid);
      return here.answer("asked").match(/(?<=^undefine \S+ ).*/gm) ?? [];
    };
    expect(await attempts(68)).toEqual(["--keep-nvram --keep-tpm"]);
    expect(await attempts(8)).toEqual(["--keep-nvram --keep-tpm", "--keep-nvram"]);
  });

  it("are never older ones because libvirt does not answer", async () => {
    here.disconnectAt("dumpxml--inactive");
    await expect(survey()).rejects.toThrow(/HYPERVISOR_IMMOVABLE.*start libvirt/);
  });

  it("are refused if they are damaged, or name a file of the host", async () => {
    const config = JSON.parse(await survey());
    const having = (bytes: Buffer): string =>
      JSON.stringify({ ...config, state: { mark: "", nvram: bytes.toString("base64") } });
    await expect(tryHere(there, having(Buffer.from("no gzip")))).rejects.toThrow("damaged");
    const qcow2 = Buffer.alloc(512);
    qcow2.write("QFI\xfb", "latin1");
    await tryHere(there, having(gzipSync(qcow2)));
    qcow2[15] = 200;
    await expect(tryHere(there, having(gzipSync(qcow2)))).rejects.toThrow("names another file");
  });

  it("are not shown to readers, nor is the screen's password", async () => {
    here.change("dumpxml--inactive", (text) => text.replace("type='spice'", "$& passwd='/sesame'"));
    const config = await survey();
    expect(config).toMatch(/sesame.*"tpm2"/);
    expect(withoutSecrets({ hypervisor: "libvirt", config })).not.toMatch(/sesame|"tpm2"|"nvram"/);
  });
});

describe("a domain that runs here before its last blocks have arrived", () => {
  beforeEach(() => furnish("9.0"));

  it("is defined at once, and libvirt may start it only when it has them, and its definition", async () => {
    const elsewhere = new Elsewhere(there.root);
    const folderOf = (id: string): DomainFolder => new DomainFolder({ runDir: there.root, id });
    mkdirSync(folderOf(spec.id).path);
    const disksOf = async () => spec.vbds.map(({ name, path = "" }) => ({ name, path }));
    const arrivals = new Arrivals({ elsewhere, definitions: definitionsOf(there), folderOf, disksOf });
    const arrived = { ...spec, config: await survey() };
    there.disconnectAt("define");
    await arrivals.owns(arrived);
    await arrivals.isWhole(arrived);
    expect(elsewhere.isLacking(uuid)).toBe(true);
    there.recover("define");
    arrivals.forget(spec.id);
    await arrivals.owns(arrived);
    await arrivals.starting(arrived, async () => expect(elsewhere.isLacking(uuid)).toBe(false));
    expect(there.answer("asked")).toContain(`autostart ${uuid} --disable`);
    expect(elsewhere.isLacking(uuid)).toBe(true);
    await arrivals.isWhole(arrived);
    expect(existsSync(join(elsewhereFolder(there.root), uuid))).toBe(false);
  });
});

describe("a domain cannot move", () => {
  beforeEach(() => furnish("9.0"));

  it("with other disks than at its takeover, and each command of the remedy has the right name", async () => {
    spec = { ...spec, name: "shop", vbds: spec.vbds.slice(1) };
    await expect(survey()).rejects.toThrow(/sojourn release shop.*sojourn create shop --from-libvirt web/);
  });

  it("while libvirt has saved its memory to a file", async () => {
    here.change("dominfo", (text) => text.replace(/(?<=Managed save: +)no/, "yes"));
    await expect(survey()).rejects.toThrow(/HYPERVISOR_IMMOVABLE.*virsh managedsave-remove web/);
  });

  it("with a checkpoint", async () => {
    here.put("answers/checkpoint-list", "monday\ntuesday\n");
    await expect(survey()).rejects.toThrow(/HYPERVISOR_IMMOVABLE.*virsh checkpoint-delete web monday/);
  });
});

describe("the CD drive of a domain", () => {
  beforeEach(() => furnish("9.0"));

  it("does not move with a file that is not the image of a CD", async () => {
    writeFileSync(iso, Buffer.alloc(1 << 20));
    await expect(survey()).rejects.toThrow(/not the image of a CD.*virsh change-media web sda --eject/);
  });

  it("needs nothing of the next host once it is empty", async () => {
    here.change("dumpxml--inactive", (text) => text.replace(`<source file='${iso}'/>`, ""));
    here.change("dumpxml--migratable", (text) =>
      text.replace(`<source file='${iso}'/>`, "<source index='7'/>"),
    );
    there.remove(iso);
    const config = await survey();
    expect(JSON.parse(config).media).toBeUndefined();
    await tryHere(there, config);
  });
});
