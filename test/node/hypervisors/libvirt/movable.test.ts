/** Tests that `doctor` and `migrate` give one answer, and how volumes are read and given back. */

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { examineLibvirt } from "../../../../node/cli/doctor/libvirt.ts";
import type { HypervisorError } from "../../../../node/hypervisors/errors.ts";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { Definitions } from "../../../../node/hypervisors/libvirt/definitions.ts";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { surveyed } from "../../../../node/hypervisors/libvirt/survey.ts";
import { RecordedHost } from "./recorded-host.ts";

let host: RecordedHost;
let spec: DomainSpec;
let disk: string;

beforeEach(() => {
  const root = mkdtempSync(join(tmpdir(), "lv-"));
  host = new RecordedHost(root, "11.3", join(root, "pool"));
  host.makeImages();
  host.put("etc/libvirt/qemu.conf", "");
  host.put("answers/dumpxml", host.answer("dumpxml--migratable"));
  const { uuid, disks, memoryBytes } = readDomain(host.answer("dumpxml--inactive"));
  const vbds = disks.map(({ name, path }) => ({ name, path, sizeBytes: 0, socketPath: "", exportName: "" }));
  spec = { id: "d", name: "web", memoryBytes, config: JSON.stringify({ uuid }), vbds };
  disk = disks[0]!.path;
});

afterEach(() => rmSync(host.root, { recursive: true }));

function edit(how: (xml: string) => string): void {
  for (const name of ["dumpxml", "dumpxml--inactive", "dumpxml--migratable"]) host.change(name, how);
}

/** Makes the first disk a qcow2 image at `path`, of which only the header exists. */
function makeQcow2(path: string, { backing = "", isEncrypted = false } = {}): void {
  const header = Buffer.alloc(4096);
  header.write("QFI\xfb\0\0\0\x02", "latin1");
  header.writeUInt32BE(backing === "" ? 0 : 512, 12);
  header.writeUInt32BE(header.write(backing, 512), 16);
  header.writeUInt32BE(Number(isEncrypted), 32);
  writeFileSync(path, header);
  edit((xml) => xml.replace("type='raw'", "type='qcow2'").replace(disk, path));
  spec = { ...spec, vbds: spec.vbds.with(0, { ...spec.vbds[0]!, isQcow2: true }) };
}

const refusalOf = (call: Promise<unknown>): Promise<unknown> =>
  call.then(
    () => "accepted",
    ({ detail }: HypervisorError) => detail,
  );

it.each<[string, () => unknown]>([
  ["is encrypted", () => makeQcow2(disk, { isEncrypted: true })],
  ["has 5000 bytes", () => writeFileSync(disk, Buffer.alloc(5000))],
  ["has saved its memory", () => host.change("dominfo", (text) => text.replace(/(?<=save: +)no/, "yes"))],
  ["checkpoints", () => host.put("answers/checkpoint-list", "monday\n")],
  ["<hostdev", () => host.change("dumpxml--inactive", (xml) => xml.replace("</devices>", "<hostdev/>$&"))],
  ["UEFI variables are in", () => host.change("dumpxml--inactive", (xml) => xml.replace("web_VARS", "b"))],
])("doctor and migrate refuse a VM with the same words: %s", async (words, spoil) => {
  spoil();
  const refusal = await refusalOf(surveyed(host, spec, { state: "running" }));
  const { reason, remedy } = refusal as { reason: string; remedy: string };
  expect(reason).toContain(words);
  const findings = await examineLibvirt({ ...host, dataDir: "/data" }, host.root);
  expect(findings.at(-1)).toMatchObject({ state: "limited", found: `web: ${reason}`, remedy });
});

it.each(["<target dev='vda'", "</source>"])(
  "the remedy for an <encryption> at %s keeps the data",
  async (place) => {
    edit((xml) =>
      xml.replace(/<source (file=[^>]*)\/>/, "<source $1></source>").replace(place, "<encryption/>$&"),
    );
    expect(await refusalOf(surveyed(host, spec, { state: "running" }))).toMatchObject({
      remedy: expect.stringContaining("decrypt the disk into a new file"),
    });
  },
);

describe("the remedy for an external snapshot", () => {
  const remedyWhile = async (state: "running" | "shutoff"): Promise<string> =>
    ((await refusalOf(surveyed(host, spec, { state }))) as { remedy: string }).remedy;

  beforeEach(() => makeQcow2(`${disk}.outer`, { backing: disk }));

  it("commits into the VM's own disk and no further, if the guest runs", async () => {
    expect(await remedyWhile("running")).toContain(`blockcommit web vda --active --base ${disk} --pivot`);
    expect(await remedyWhile("shutoff")).toMatch(/^`sojourn release web`, then/);
  });

  it("commits nothing if another VM lies above that disk", async () => {
    host.change("list", (list) => `${list}6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c009 clone\n`);
    expect(await remedyWhile("running")).toMatch(/^`sojourn release web`, then/);
  });
});

describe("a disk of the type volume", () => {
  let config: string;

  beforeEach(async () => {
    const source = `pool='default' volume='${disk.split("/").at(-1)}'`;
    edit((xml) => xml.replace("<disk type='file'", "<disk type='volume'").replace(`file='${disk}'`, source));
    host.put(
      "answers/capabilities",
      "<capabilities><host><secmodel><model>dac</model></secmodel></host></capabilities>",
    );
    config = await surveyed(host, spec, { state: "running" });
  });

  /** Returns the first disk as libvirt gets it, if its copy is at `path`. */
  async function given(path: string, machine: "xml" | "definition" = "definition"): Promise<string> {
    writeFileSync(path, "");
    const vbds = spec.vbds.with(0, { ...spec.vbds[0]!, path });
    return /<disk .*?<target/s.exec(
      await new Definitions({ ...host, host }).settle({ ...spec, config, vbds }, machine),
    )![0];
  }

  it("travels with its path, in the same line", async () => {
    const { xml } = JSON.parse(config);
    expect(readDomain(xml).disks[0]?.path).toBe(disk);
    expect(xml.split("\n").length).toBe(host.answer("dumpxml--migratable").trimEnd().split("\n").length);
  });

  it("is a volume again in a pool, and a file elsewhere or while its guest is received", async () => {
    const [inPool, outside] = [join(host.imageFolder, "new.img"), join(host.root, "new.img")];
    expect(await given(inPool)).toMatch(/type='volume'.*<source pool='default' volume='new.img'\/>/s);
    expect(await given(inPool, "xml")).toContain(`<source file='${inPool}'/>`);
    expect(await given(outside)).toContain(`<source file='${outside}'/>`);
  });

  it("stays a file under AppArmor, unless it was a volume on this host before", async () => {
    host.change("capabilities", (xml) => xml.replace("dac", "apparmor"));
    expect(await given(join(host.imageFolder, "new.img"))).toContain("type='file'");
    expect(await given(disk)).toContain("type='volume'");
  });
});
