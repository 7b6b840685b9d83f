import { appendFileSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, test } from "vitest";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { BackupMarks } from "../../../../node/data/backup/backup-marks.ts";
import { diskSizesOf } from "../../../../node/data/trials/trial.ts";
import { TrialConsole } from "../../../../node/data/trials/trial-console.ts";
import { trialSettings } from "../../../../node/data/trials/trial-settings.ts";
import { trialObstacle, trialXml } from "../../../../node/hypervisors/libvirt/trial-xml.ts";
import { attributeAt, parseXml } from "../../../../node/hypervisors/libvirt/xml.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { MemoryBlockStore } from "../../../storage/blocks/memory-block-store.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-trials-"));
afterAll(() => rmSync(folder, { recursive: true }));

describe("the settings of a throw-away guest", () => {
  const mac = "52:54:00:00:00:01";
  const nics = [
    { type: "bridge", bridge: "br0" },
    { type: "tap", interface: "tap0" },
  ].map((backend) => ({ mac, backend }));
  const of = (config: object, bridge?: string, hypervisor = "qemu") => {
    const host = { hostName: "beta", networksAllowed: ["bridge:br0", "bridge:test0"] };
    return JSON.parse(
      trialSettings(host, { name: "web", hypervisor, config: JSON.stringify(config) }, bridge),
    );
  };

  test("reach no network, file or QEMU of the domain", () => {
    const args = ["-netdev", "tap,id=n,ifname=tap9", "-chardev", "file,id=c,path=/srv/log"];
    const config = of({ nics, arguments: args, qmp: "/run/web.qmp" });
    expect(config.nics).toMatchObject([{ mac, backend: { type: "user" } }, { backend: { type: "user" } }]);
    expect(config.arguments).toEqual(["-netdev", "hubport,hubid=0,id=n", "-chardev", "null,id=c"]);
    expect(config).not.toHaveProperty("qmp");
    expect(() => of({ arguments: ["-drive", "file=/srv/data.raw"] })).toThrow(/may name files/);
  });

  test("join only a bridge that the host allows, and that is not the domain's own", () => {
    expect(of({ nics }, "test0").nics[1].backend).toEqual({ type: "bridge", bridge: "test0" });
    expect(() => of({ nics }, "br0")).toThrow(/would take its traffic/);
    expect(() => of({ nics }, "br1")).toThrow(/may not join/);
  });

  test("for Xen keep the cards on a bridge that leads nowhere, and take no name or display of the domain", () => {
    const vifs = [{ mac, bridge: "br0", vifname: "web0", ip: "192.0.2.7", script: "vif-openvswitch" }];
    const domain = { backend: "qdisk", vifs, options: { vnc: 1, vncdisplay: 3, on_crash: "restart" } };
    const config = of(domain, undefined, "xen");
    expect(config.vifs).toEqual([{ mac, bridge: "sojourn-none" }]);
    expect([config.backend, config.options]).toEqual(["phy", { vnc: 1, on_crash: "preserve" }]);
    expect(of({ uuid: "c7a5fdb0-cdaf-9455-926a-d65c16db1809" }, undefined, "xen").uuid).toBeUndefined();
    expect(of(domain, "test0", "xen").vifs).toEqual([{ mac, bridge: "test0" }]);
    expect(() => of(domain, "br0", "xen")).toThrow(/would take its traffic/);
    expect(() => of({}, "test0", "xen")).toThrow(/no network card/);
  });

  const xml = `<domain type='kvm' id='3'><name>web</name><uuid>old-uuid</uuid><memory>1024</memory>
    <sysinfo type='smbios'><system><entry name='uuid'>old-uuid</entry></system></sysinfo>
    <os firmware='efi'><type>hvm</type><nvram>/srv/vars</nvram><smbios mode='sysinfo'/></os><on_poweroff>restart</on_poweroff><devices>
    <disk type='file' device='disk'><source file='/srv/web.img'/><target dev='vda' bus='sata'/></disk>
    <interface type='bridge'><mac address='${mac}'/><source bridge='br0'/><target dev='vnet3'/></interface>
    <channel type='unix'><source mode='bind' path='/srv/agent'/></channel><graphics type='vnc' port='5901'/>
    <tpm model='tpm-crb'><backend type='emulator' persistent_state='yes'/></tpm>
    </devices><seclabel type='none'/></domain>`;

  test("for libvirt keep the machine, and name nothing that the domain uses", () => {
    const files = new Map([["vda", "/images/it's.img"]]);
    const made = trialXml(xml, {
      uuid: "new-uuid",
      name: "web-trial",
      files,
      nvram: "/images/vars",
      serialPath: "/run/serial",
    });
    expect(made).not.toMatch(/old-uuid|\/srv|br0|vnet3|5901|seclabel|smbios|restart|persistent|>web</);
    const domain = parseXml(made);
    expect(attributeAt(domain, "file", "devices", "disk", "source")).toBe("/images/it's.img");
    expect(attributeAt(domain, "bus", "devices", "disk", "target")).toBe("sata");
    expect(attributeAt(domain, "address", "devices", "interface", "mac")).toBe(mac);
    expect(attributeAt(domain, "state", "devices", "interface", "link")).toBe("down");
    expect(trialObstacle(xml, undefined)).toBeUndefined();
    expect(trialObstacle(xml, "br0")).toContain("its traffic");
    expect(made).toContain("<nvram>/images/vars</nvram>");
  });
});

test("a qcow2 image that names another file is not booted; a raw disk may begin with anything", async () => {
  const store = new MemoryBlockStore({ sizeBytes: 1 << 20 });
  const sizesAs = (config: string) =>
    diskSizesOf({ domain: { name: "web", config } as DomainRecord, vbds: [{ name: "root", store }] }, "beta");
  await store.write(28, Buffer.from([0x40]));
  expect(await sizesAs('{"qcow2":["root"]}')).toEqual([2 ** 30]);
  await store.write(15, Buffer.from([200]));
  await expect(sizesAs('{"qcow2":["root"]}')).rejects.toThrow("names a backing file");
  expect(await sizesAs("{}")).toEqual([1 << 20]);
});

test("the expected text is found across reads, colours, a split character and an emptied log", async () => {
  const [path, console] = [join(folder, "console.log"), new TrialConsole("target Grüße")];
  await console.read(path);
  writeFileSync(path, "a long first line\r\nReached target \u001b[0;1");
  await console.read(path);
  const rest = Buffer.from(";39mGrüße\u001b[0m\r\n\r\n");
  writeFileSync(path, rest.subarray(0, 7));
  await console.read(path);
  expect(console.isFound).toBe(false);
  appendFileSync(path, rest.subarray(7));
  await console.read(path);
  expect([console.isFound, console.lastLine]).toEqual([true, "Reached target Grüße"]);
});

describe("the marks of backups", () => {
  const pointAt = (number: number) => ({ generation: 1, number, atMs: number });

  async function copy() {
    const metadata = new MemoryMetadata();
    const marks = new BackupMarks({
      metadata,
      paths: hostPaths(mkdtempSync(join(folder, "host-"))),
      clock: systemClock,
      log: NO_LOG,
    });
    const vbdsOf = (blocks: number) => [{ name: "root", sizeBytes: blocks * BLOCK_SIZE_BYTES }];
    return {
      async arrives(from: number, to: number, changed: number[], blocks = 8): Promise<void> {
        const domain = {
          id: "d",
          name: "web",
          hypervisor: "wasm",
          memoryBytes: 0,
          config: "",
          vbds: vbdsOf(blocks),
        };
        await metadata.journal.commit({
          domain: { ...domain, generation: 1, owner: "alpha", state: "away", createdAt: 0 },
        });
        const step = { from: { generation: 0, point: pointAt(from) }, to: pointAt(to) };
        await marks.beforeWhole("d", { ...step, changed: [BlockBitmap.of(blocks, changed)] });
      },
      async backUp(
        number: number,
        since?: string,
        {
          blocks = 8,
          newest = number,
          overwritten = [] as number[],
          sinceAtMs = Number(since?.slice(2)),
        } = {},
      ) {
        const point = {
          name: `1.${number}`,
          atMs: number,
          vbds: vbdsOf(blocks),
          overwritten: () => [BlockBitmap.of(blocks, overwritten)],
          newest: async () => ({ name: `1.${newest}`, atMs: newest }),
        };
        const changed = await marks.mark(
          "d",
          point,
          since === undefined ? undefined : { name: since, atMs: sinceAtMs },
        );
        return changed && [...changed[0]!];
      },
    };
  }

  test("have all blocks since each earlier backup, and what a disk has grown by", async () => {
    const { arrives, backUp } = await copy();
    expect(await backUp(1, "1.0")).toBeUndefined();
    await arrives(1, 2, [1]);
    await arrives(2, 3, [2]);
    expect(await backUp(3, "1.1")).toEqual([1, 2]);
    await arrives(3, 4, [5], 10);
    expect(await backUp(4, "1.3", { blocks: 10 })).toEqual([5, 8, 9]);
    expect(await backUp(4, "1.1", { blocks: 10 })).toEqual([1, 2, 5, 8, 9]);
  });

  test("do not count for another point of the same name", async () => {
    const { arrives, backUp } = await copy();
    await backUp(1);
    await arrives(1, 2, [1]);
    expect(await backUp(2, "1.1", { sinceAtMs: 99 })).toBeUndefined();
  });

  test("count for a point that is older than the last backup's", async () => {
    const { backUp } = await copy();
    await backUp(3);
    expect(await backUp(1, "1.3", { newest: 3, overwritten: [4] })).toEqual([4]);
  });

  test("outlast a point that did not become whole, and one that became whole as they were set", async () => {
    const { arrives, backUp } = await copy();
    await arrives(1, 2, [1]);
    await backUp(1, undefined, { overwritten: [1] });
    await arrives(2, 3, [2]);
    await arrives(2, 4, [3]);
    expect(await backUp(4, "1.1")).toEqual([1, 2, 3]);
  });

  test("do not count once the copy has changed without them", async () => {
    const [one, other] = [await copy(), await copy()];
    await one.backUp(1);
    expect(await one.backUp(2, "1.1")).toBeUndefined();
    await other.backUp(1);
    await other.arrives(2, 3, [1]);
    expect(await other.backUp(3, "1.1")).toBeUndefined();
  });
});
