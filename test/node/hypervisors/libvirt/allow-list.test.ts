/**
 * Holds the allow-list against the schema of the newest libvirt that Debian has. A new libvirt may add a part to the XML
 * of running VMs, which then could not move. If a test here names a part, allow it in domain-rules.ts and add it to a
 * machine in machines/, or give the reason below.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { describe, expect, it } from "vitest";
import { DOMAIN, SNAPSHOT } from "../../../../node/hypervisors/libvirt/domain-rules.ts";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { withNvram } from "../../../../node/hypervisors/libvirt/firmware.ts";
import { forThisHost } from "../../../../node/hypervisors/libvirt/host-parts.ts";
import { parseXml } from "../../../../node/hypervisors/libvirt/xml.ts";
import { SCHEMAS } from "../../../../testnet/hosts/libvirt/newest-schema.ts";
import { expanded, namesIn, type Part, partsOf } from "./allow-list-parts.ts";
import { readSchema } from "./relax-ng.ts";

/** By reason: the parts that are refused, although no rule names them. */
const REFUSED = {
  "only other drivers of libvirt have it": `
    @type={kqemu,xen,lxc,uml,openvz,test,vmware,hyperv,vbox,phyp,vz,bhyve,hvf} bootloader bootloader_args idmap
    os/{root,init,initarg,initenv,initdir,inituser,initgroup} features/{xen,capabilities}
    lxc:namespace {bhyve,xen}:commandline vmware:datacenterpath devices/{disk,interface}/backenddomain
    devices/controller@{maxGrantFrames,maxEventChannels} devices/graphics@{wait,type=desktop}
    devices/interface/source@{switchid,portgroupid,connectionid}`,
  "it names a file or a program of the host": `
    sysinfo/entry@file os/{kernel,initrd,cmdline,shim,dtb,acpi} os/nvram{@type,/source} devices/{lease,pstore}
    devices/interface/{script,downscript} devices/interface/backend@{tap,vhost,logFile}
    devices/{parallel,smartcard,redirdev,rng/backend}/log devices/smartcard/{certificate,database}
    devices/tpm/backend{@type=external,/source} devices/video/driver@name=vhostuser
    devices/video/model@device=vhost-user-{gpu,vga} devices/memory/{uuid,target/label,target/readonly}`,
  "it takes a device of the host": `
    iommufd launchSecurity devices/disk@{rawio,sgio,device=lun} devices/input/source
    devices/interface{@managed,/target@managed=no,/driver@model,/driver@iommufd}
    devices/interface/source{@missing,/vendor,/product,/address,/ip,/route}
    devices/graphics@{display,xauth,fullscreen,type=sdl} devices/{graphics/gl,video/model/acceleration}@rendernode
    devices/tpm/backend{@type=passthrough,/device} devices/iommu/driver@{accel,cmdqv}=on
    devices/smartcard@mode={host,host-certificates}`,
  "it is a connection of the host": `
    devices/interface/source{@type,@path,@name,@address,@port,@mode=server,@mode=client,/reconnect,/local}
    devices/{console,serial,channel}/source{@mode,@host,@service,@master,@slave,@tls,/reconnect}
    devices/{console,serial,channel}/protocol@type={telnet,telnets,tls} devices/rng/backend@type
    devices/{smartcard,redirdev,rng/backend}/{source,protocol} devices/parallel/protocol`,
  "the disk is not one plain file or device": `
    devices/disk/source@{fdgroup,dir,protocol,name,tls,tlsHostname,query,mode,type,namespace,managed,path}
    devices/disk/source/{slices,dataStore,encryption,reservations,host,reconnect,snapshot,config,auth,initiator}
    devices/disk/source/{cookies,readahead,timeout,ssl,knownHosts,identity,address}
    devices/disk/{mirror,auth,transient,encryption}`,
  "it puts block nodes between a device and its disk": "throttlegroups devices/disk/throttlefilters",
  "it changes QEMU's command line": "qemu:{capabilities,deprecation,override}",
  "libvirt lets such a QEMU lock all the host's memory": "memoryBacking/locked",
  "Sojourn finds a QEMU by the UUID that this replaces": "hwuuid",
  "QEMU cannot migrate it": "devices/crypto",
  "libvirt does not print it there": `
    devices/disk{,/source}/privateData devices/smartcard/target devices/parallel{@tty,/target@type,/target/model}`,
  "it occurs only in forms of its element that each host chooses itself": `
    devices/disk/backingStore{@index,@type,/source,/format} devices/graphics/listen@{address,network}
    devices/audio/{input,output}@{dev,bufferCount,serverName,clientName,connectPorts,exactName,tryPoll}
    devices/audio/{input,output}@{name,streamName,latency}`,
};

/** External snapshots have these, or only libvirt's own files. The schema allows anything in a cookie. */
const REFUSED_IN_SNAPSHOTS = `
  active cookie/* revertDisks memory@{file,snapshot=external}
  disks/disk{/driver,/source,/snapshotDeleteInProgress,@snapshot=external,@snapshot=manual}`;

/** By reason: the allowed parts, with all that is in them, that libvirt-allowed.test.ts does not try. */
const UNTRIED = {
  "other runs with libvirt have it": `
    devices/disk/driver devices/disk/source@{dev,pool,volume} devices/interface/source@{mode,dev}`,
  "libvirt fills it in": `
    os/{loader,nvram,varstore} devices/any/address@{port,base} devices/serial/target@state
    devices/memory/target/{current,address}`,
  "it is for other processors than x86": `
    cpu@deprecated_features features/{gic,hpt,htm,nested-hv,ccf-assist,cfpc,sbbc,ibs,ras,aia,virtualization} keywrap
    devices/any/{boot@loadparm,address/zpci} devices/any/address@{reg,cssid,ssid,devno} devices/nvram
    devices/controller/target@index devices/iommu/driver@{pciBus,accel,ril,ssidsize,oas,cmdqv}`,
  "the test hosts lack what it needs": `
    memoryBacking/hugepages devices/vsock cpu/maxphysaddr@limit devices/tpm/backend/{encryption,profile}
    devices/interface/{backend,filterref,route,ip@peer,teaming@persistent,bandwidth/inbound@floor}
    devices/interface/virtualport/parameters devices/graphics@{p2p,replaceUser,multiUser,username}`,
  "libvirt's driver for QEMU has no use for it": `
    memtune/min_guarantee features/msrs devices/interface/guest@actual devices/video/driver@vgaconf
    devices/video/model/acceleration@accel2d devices/serial/protocol`,
  "no sample machine has it yet": `
    clock@start iothreadids/iothread/poll@weight features/hyperv/{tlbflush,emsr_bitmap,xmm_input}
    devices/any/{acpi@nodeset,address@irq} devices/disk/geometry@trans devices/controller/serial
    devices/interface/{source@macTableManager,target@managed,rom@file} devices/sound@streams
    devices/serial/{source@append,log,target@address} devices/iommu/driver{@xtsup,@passthrough,/granule}`,
};

const MACHINES = join(import.meta.dirname, "machines");
const machine = (name: string): string => readFileSync(join(MACHINES, name), "utf8");

describe.skipIf(!existsSync(SCHEMAS))("libvirt's newest schema (`npm run unpack` fetches it)", () => {
  const names = (wanted: Part["verdict"], file = "domain.rng", rule = DOMAIN): string[] =>
    [...partsOf(readSchema(join(SCHEMAS, file)), [rule])].flatMap(({ name, verdict }) =>
      verdict === wanted ? name : [],
    );

  it("has no part of a VM that is refused without a reason", () => {
    expect(names("unlisted").sort()).toEqual(Object.values(REFUSED).flatMap(expanded).sort());
  });

  it("has no part of a snapshot that is refused without a reason", () => {
    expect(names("unlisted", "domainsnapshot.rng", SNAPSHOT).sort()).toEqual(
      expanded(REFUSED_IN_SNAPSHOTS).sort(),
    );
  });

  it("has no allowed part that is left untried without a reason", () => {
    const tried = new Set(
      readdirSync(MACHINES)
        .flatMap((name) => namesIn(parseXml(machine(name))))
        .map(shared),
    );
    const excused = Object.values(UNTRIED).flatMap(expanded);
    const isExcused = (name: string): boolean =>
      excused.some((each) => new RegExp(`^${each}([/@]|$)`).test(name));
    const left = new Set(
      names("allowed")
        .map(shared)
        .filter((name) => !tried.has(name) && !isExcused(name)),
    );
    expect([...left].join(" ")).toBe("");
  });
});

/** Gives one name to the parts that have one rule in several places. */
function shared(name: string): string {
  return name
    .replace(
      /^devices\/\w+\/(?=address|alias|acpi|boot|driver$|driver@(?:iommu|ats|packed|page_per_vq))/,
      "devices/any/",
    )
    .replace(/^devices\/(?:console|channel)/, "devices/serial")
    .replace("audio/output", "audio/input")
    .replace("driver/guest", "driver/host")
    .replace("bandwidth/outbound", "bandwidth/inbound");
}

it.each(readdirSync(MACHINES))("the machine %s passes the allow-list", (name) => {
  expect(() => readDomain(machine(name))).not.toThrow();
});

it("a <varstore> gets a file of this host, and only a packaged template", () => {
  const withOs = (more: string): string => machine("defined.xml").replace("</os>", `${more}</os>`);
  const xml = withOs("<varstore template='/usr/share/ovmf/vars.json' path='/srv/theirs.json'/>");
  expect(readDomain(withNvram(xml, "/ours")).firmware).toMatchObject({
    nvram: { path: "/ours" },
    template: "/usr/share/ovmf/vars.json",
  });
  expect(() => readDomain(withOs("<varstore template='/srv/vars.json'/>"))).toThrow("a file of this host");
  expect(() => readDomain(withOs("<varstore/><nvram>/srv/theirs</nvram>"))).toThrow("<varstore> too");
});

it("gives the path of UEFI variables a <loader>, without which older versions of libvirt ignore it", () => {
  const loaders = (parts: string): string[] =>
    withNvram(`<domain><os firmware='efi'>${parts}</os></domain>`, "/ours").match(/<loader[^>]*>/g) ?? [];
  expect(loaders("")).toEqual(["<loader/>"]);
  expect(loaders("<loader secure='no'/>")).toEqual(["<loader secure='no'/>"]);
  expect(loaders("<nvram format='qcow2'/>")).toEqual([]);
});

it("limits for a disk of the host stay on that host, and apply again when the VM returns", () => {
  const xml = machine("defined.xml").replace(
    "<weight>500</weight>",
    "<device><path>/dev/sda</path></device>",
  );
  expect(forThisHost(xml, {})).not.toContain("/dev/sda");
  expect(forThisHost(xml.replace(/<blkiotune>.*/, ""), { own: parseXml(xml) })).toContain("/dev/sda");
});

it("a read-only disk travels like a CD, if it is a raw file", () => {
  const xml = machine("running.xml");
  expect(readDomain(xml).media).toMatchObject([{ drive: "vdb", isDisk: true }]);
  expect(readDomain(xml).disks.map(({ name }) => name)).not.toContain("vdb");
  expect(() => readDomain(xml.replace(/raw(?=.*read-only)/, "qcow2"))).toThrow("only if it is a raw file");
});
