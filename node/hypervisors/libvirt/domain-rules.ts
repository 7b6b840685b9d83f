/**
 * The allow-list for a VM's XML, as libvirt 9.0 to 12.8 write it; device-rules.ts has the devices. libvirt acts on this XML
 * as root. Before you add an element or an attribute, read what libvirt does with it:
 *
 * - If it only shapes what the guest sees, list it. Use `WORD` or `NAME` for the value, never a pattern that allows a path.
 * - If it takes something of the host that the VM can run without, mark it as the host's (`HOSTS`, `HOSTS_ELEMENT`).
 * - If the VM needs something of the host for it, list it, and let host-check.ts look for that.
 *
 * allow-list.test.ts names all that libvirt's schema has and this list refuses.
 */

import { DEVICES } from "./device-rules.ts";
import {
  ANY_TEXT,
  CPU_SET,
  each,
  element,
  elements,
  HOSTS,
  HOSTS_ELEMENT,
  NAME,
  oneOf,
  type Rule,
  refused,
  WORD,
} from "./xml-rules.ts";

/** A text that libvirt passes on as the value of one of QEMU's options. */
const OPTION_VALUE = /^[^,\p{Cc}]*$/u;
const WORD_TEXT: Rule = { text: WORD };
const FREE_TEXT: Rule = { text: ANY_TEXT };
const SIZE = element("unit", WORD_TEXT);

export const CPU: Rule = element("mode match check migratable deprecated_features", {
  children: {
    model: element("fallback", { attributes: { vendor_id: OPTION_VALUE }, text: WORD }),
    vendor: { text: NAME },
    topology: element("sockets dies clusters cores threads"),
    feature: elements("policy name"),
    cache: element("level mode"),
    maxphysaddr: element("mode bits limit"),
    numa: {
      children: {
        cell: elements("id memory unit memAccess discard", {
          attributes: { cpus: CPU_SET },
          children: {
            distances: { children: { sibling: elements("id value") } },
            cache: elements("level associativity policy", {
              children: each("size line", element("value unit")),
            }),
          },
        }),
        interconnects: {
          children: each("latency bandwidth", elements("initiator target cache type value unit")),
        },
      },
    },
  },
});

/** firmware.ts checks the firmware's paths, and gives the UEFI variables a file of this host. */
const OS: Rule = element("firmware", {
  children: {
    type: element("arch machine", { text: oneOf("hvm") }),
    firmware: { children: { feature: elements("enabled name") } },
    loader: element("readonly secure type stateless format", FREE_TEXT),
    nvram: element("templateFormat format", { attributes: { template: ANY_TEXT }, text: ANY_TEXT }),
    varstore: { attributes: each("template path", ANY_TEXT) },
    boot: elements("dev"),
    bootmenu: element("enable timeout"),
    bios: element("useserial rebootTimeout"),
    smbios: element("mode"),
  },
});

const STATE = element("state");
const FEATURES: Rule = {
  children: {
    ...each("acpi pae viridian privnet virtualization", {}),
    ...each("hap pvspinlock pmu vmport vmcoreinfo htm nested-hv ccf-assist ras ps2", STATE),
    ...each("cfpc sbbc ibs aia", element("value")),
    apic: element("eoi"),
    gic: element("version"),
    ioapic: element("driver"),
    msrs: element("unknown"),
    "async-teardown": element("enabled"),
    smm: element("state", { children: { tseg: SIZE } }),
    hpt: element("resizing", { children: { maxpagesize: SIZE } }),
    tcg: { children: { "tb-cache": SIZE } },
    kvm: {
      children: {
        ...each("hidden hint-dedicated poll-control pv-ipi", STATE),
        "dirty-ring": element("state size"),
      },
    },
    hyperv: element("mode", {
      children: {
        ...each("relaxed vapic vpindex runtime synic reset frequencies reenlightenment", STATE),
        ...each("ipi evmcs avic emsr_bitmap xmm_input", STATE),
        ...each("stimer tlbflush", element("state", { children: each("direct extended", STATE) })),
        spinlocks: element("state retries"),
        vendor_id: element("state", { attributes: { value: OPTION_VALUE } }),
      },
    }),
  },
};

const CPU_TUNE: Rule = {
  children: {
    ...each("shares period quota global_period global_quota", WORD_TEXT),
    ...each("emulator_period emulator_quota iothread_period iothread_quota", WORD_TEXT),
    vcpupin: elements("vcpu", { attributes: { cpuset: CPU_SET } }),
    iothreadpin: elements("iothread", { attributes: { cpuset: CPU_SET } }),
    emulatorpin: { attributes: { cpuset: CPU_SET } },
    // A real-time thread, or a reserved share of the cache or the memory bus, can starve the host's other programs.
    ...each("vcpusched iothreadsched emulatorsched cachetune memorytune energytune", HOSTS_ELEMENT),
  },
};

const SMBIOS_TABLE = elements("", { children: { entry: elements("name", FREE_TEXT) } });
const SYSINFO: Rule = elements("type", {
  children: {
    ...each("bios system baseBoard chassis oemStrings", SMBIOS_TABLE),
    // A fw_cfg entry. Its name, such as `opt/com.coreos/config`, looks like a path but names no file on the host.
    entry: elements("", { attributes: { name: OPTION_VALUE }, text: ANY_TEXT }),
  },
});

export const DOMAIN: Rule = {
  attributes: { type: oneOf("kvm qemu"), id: HOSTS },
  hasPrefixes: true,
  children: {
    name: { text: NAME },
    ...each("uuid genid iothreads on_poweroff on_reboot on_crash on_lockfailure", WORD_TEXT),
    ...each("title description", FREE_TEXT),
    metadata: { isOpaque: true, hasPrefixes: true },
    memory: element("unit dumpCore", WORD_TEXT),
    currentMemory: SIZE,
    maxMemory: element("unit slots", WORD_TEXT),
    // A `<device>` limits the use of one of the host's disks.
    blkiotune: { children: { weight: WORD_TEXT, device: HOSTS_ELEMENT } },
    perf: { children: { event: elements("name enabled") } },
    keywrap: { children: { cipher: elements("name state") } },
    memtune: { children: each("hard_limit soft_limit min_guarantee swap_hard_limit", SIZE) },
    memoryBacking: {
      children: {
        ...each("discard nosharepages", {}),
        source: element("type"),
        access: element("mode"),
        allocation: element("mode threads"),
        hugepages: {
          children: { page: elements("size", { attributes: { unit: oneOf("KiB"), nodeset: CPU_SET } }) },
        },
      },
    },
    numatune: {
      children: {
        memory: element("mode placement", { attributes: { nodeset: CPU_SET } }),
        memnode: elements("cellid mode", { attributes: { nodeset: CPU_SET } }),
      },
    },
    vcpu: element("placement current", { attributes: { cpuset: CPU_SET }, text: WORD }),
    vcpus: { children: { vcpu: elements("id enabled hotpluggable order") } },
    iothreadids: {
      children: {
        iothread: elements("id thread_pool_min thread_pool_max", {
          children: { poll: element("max grow shrink weight") },
        }),
      },
    },
    defaultiothread: element("thread_pool_min thread_pool_max"),
    cputune: CPU_TUNE,
    sysinfo: SYSINFO,
    os: OS,
    features: FEATURES,
    cpu: CPU,
    clock: element("offset adjustment basis start", {
      attributes: { timezone: /^[\w+-]+(?:\/[\w+-]+)*$/ },
      children: {
        timer: elements("name track tickpolicy frequency mode present", {
          children: { catchup: element("threshold slew limit") },
        }),
      },
    }),
    pm: { children: each("suspend-to-mem suspend-to-disk", element("enabled")) },
    devices: DEVICES,
    // QEMU's control group, its user, and its AppArmor or SELinux label.
    ...each("resource seclabel", HOSTS_ELEMENT),
    "qemu:commandline": refused(
      "custom QEMU arguments are refused, because they could run anything on another host",
    ),
  },
};

/** A VM definition inside a snapshot. snapshots.ts checks it separately, like a VM's own XML. */
const MACHINE: Rule = element("type id", { hasPrefixes: true, isOpaque: true });

/** libvirt's record of an internal snapshot. */
export const SNAPSHOT: Rule = {
  children: {
    name: { text: NAME },
    description: FREE_TEXT,
    ...each("state creationTime", WORD_TEXT),
    parent: { children: { name: { text: NAME } } },
    memory: { attributes: { snapshot: oneOf("internal no") } },
    disks: { children: { disk: elements("name type", { attributes: { snapshot: oneOf("internal no") } }) } },
    ...each("domain inactiveDomain", MACHINE),
    cookie: { children: { cpu: CPU, slirpHelper: {} } },
  },
};
