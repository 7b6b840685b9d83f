/** Tests which qcow2 images and records of snapshots a host takes from another one. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { describe, expect, it } from "vitest";
import { formatOptionsIn } from "../../../../node/hypervisors/libvirt/disks.ts";
import { snapshotMachines } from "../../../../node/hypervisors/libvirt/snapshots.ts";
import { checkHere } from "../../../../node/hypervisors/libvirt/survey.ts";

const RAW = readFileSync(join(import.meta.dirname, "recorded-domain.xml"), "utf8");
const XML = RAW.replace("type='raw'", "type='qcow2'");
const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";

function configWith(snapshot: string): string {
  const xml = `<domainsnapshot><name>one</name>${snapshot}</domainsnapshot>`;
  return JSON.stringify({ uuid: UUID, qcow2: ["vda"], snapshots: [{ xml, isCurrent: true }] });
}

describe("a snapshot of libvirt", () => {
  it("has the running machine, and that of the next start", () => {
    const next = XML.trim()
      .replace("<domain", "<inactiveDomain")
      .replace(/domain>$/, "inactiveDomain>");
    const inside = "<memory snapshot='internal'/><disks><disk name='vda' snapshot='internal'/></disks>";
    expect(snapshotMachines(configWith(inside + XML + next))).toEqual([XML.trim(), next]);
  });

  it.each([
    ["memory in a file", "<memory snapshot='external' file='/etc/shadow'/>", "external"],
    ["a disk in a file", "<disks><disk snapshot='internal'><source file='/a'/></disk></disks>", "external"],
    ["an unknown element", "<revertDisks/>", "revertDisks"],
    ["a device of the host", XML.replace("</devices>", "<hostdev/></devices>"), "hostdev"],
    [
      "a data file",
      XML.replace(/<source file=[^>]*>/, "<source file='/a'><dataStore/></source>"),
      "another file",
    ],
    ["a disk in another format", RAW, "gives the disk vda another format"],
  ])("is refused with %s", (_, snapshot, words) => {
    expect(() => checkHere({ config: configWith(snapshot), memoryBytes: 32 << 20 })).toThrow(words);
  });
});

it("a disk that only the XML calls qcow2 is refused, because nothing would check its header", () => {
  const config = JSON.stringify({ uuid: UUID, xml: XML });
  expect(() => checkHere({ config, memoryBytes: 32 << 20 })).toThrow("another format");
});

it("the options of a qcow2 image that QEMU does not tell are read from the XML", () => {
  const driver =
    "<driver type='qcow2' discard='unmap' discard_no_unref='on'><metadata_cache><max_size unit='bytes'>4096</max_size></metadata_cache></driver>";
  const options = formatOptionsIn(XML.replace(/<driver [^>]*>/, driver)).get("vda");
  expect(options).toEqual({ discard: "unmap", "discard-no-unref": true, "cache-size": 4096 });
});
